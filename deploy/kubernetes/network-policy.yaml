# Closes port 7480, whose metrics name all tables and buckets, to every pod but Prometheus. The kubelet's probes come
# from the pod's own machine, which a policy never blocks.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: quorate
  policyTypes: [Ingress]
  ingress:
    # These ports need credentials: all of QUIC, and the HTTP, S3 and DynamoDB APIs.
    - ports:
        - { protocol: UDP }
        - { port: 7443 }
        - { port: 7490 }
        - { port: 7491 }
    # Replace these labels with those of your Prometheus.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
          podSelector:
            matchLabels:
              app.kubernetes.io/name: prometheus
      ports:
        - { port: 7480 }
