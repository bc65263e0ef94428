# Backs up the cluster every day, and removes old backups.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: quorate-backup
spec:
  # Change this to false after you have created the repository and the Secrets; see deploy/backup.md.
  suspend: true
  schedule: "0 2 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # 23 hours. A run that hangs must not prevent the next one, which reuses what was uploaded.
      activeDeadlineSeconds: 82800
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
          # Neither waits for the other: a full repository needs `prune`, and its failure must not stop a backup.
          containers:
            - name: create
              image: quorate
              imagePullPolicy: IfNotPresent
              args: [backup, create]
              envFrom:
                - secretRef: { name: quorate-backup }
              env:
                - { name: QUORATE_BACKUP_KEY_FILE, value: /etc/quorate-backup/repository.key }
                - { name: QUORATE_PROFILE, value: /etc/quorate/certs/admin.toml }
              resources:
                requests: { cpu: 250m, memory: 512Mi }
                limits: { memory: 512Mi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: key, mountPath: /etc/quorate-backup, readOnly: true }
                - { name: certs, mountPath: /etc/quorate/certs, readOnly: true }
            - name: prune
              image: quorate
              imagePullPolicy: IfNotPresent
              args: [backup, prune, --keep-daily=7, --keep-weekly=4]
              envFrom:
                - secretRef: { name: quorate-backup }
              env:
                - { name: QUORATE_BACKUP_KEY_FILE, value: /etc/quorate-backup/repository.key }
              resources:
                requests: { cpu: 250m, memory: 512Mi }
                limits: { memory: 512Mi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: key, mountPath: /etc/quorate-backup, readOnly: true }
          volumes:
            - name: key
              secret: { secretName: quorate-backup-key, defaultMode: 0440 }
            - name: certs
              secret: { secretName: quorate-admin, defaultMode: 0440 }
