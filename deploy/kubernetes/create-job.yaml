# Creates the cluster once its pods are running. On an existing cluster, it changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: quorate-create
spec:
  # The image of an existing Job cannot be changed, so a finished one would make the next upgrade fail.
  ttlSecondsAfterFinished: 300
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: create
          image: quorate
          imagePullPolicy: IfNotPresent
          args:
            - cluster
            - create
            - quorate-0=quorate-0.quorate.$(NAMESPACE).svc:7400
            - quorate-1=quorate-1.quorate.$(NAMESPACE).svc:7400
            - quorate-2=quorate-2.quorate.$(NAMESPACE).svc:7400
            - --admin-dir=/etc/quorate/certs
            - --wait=5m
          env:
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
          resources:
            requests: { cpu: 10m, memory: 32Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: certs, mountPath: /etc/quorate/certs, readOnly: true }
      volumes:
        - name: certs
          secret: { secretName: quorate-admin, defaultMode: 0440 }
