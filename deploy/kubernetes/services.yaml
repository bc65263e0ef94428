# Gives each pod the name POD.quorate.NAMESPACE.svc, which the other nodes and native clients use.
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the others by name.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: quorate
  ports:
    - { name: control, port: 7400, protocol: UDP }
    - { name: http, port: 7480 }
---
# Balances the HTTP data API and the DynamoDB API over the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: quorate-http
spec:
  selector:
    app.kubernetes.io/name: quorate
  ports:
    - { name: https, port: 7443 }
    - { name: dynamodb, port: 7491 }
