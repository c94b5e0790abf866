apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftos-backup
  labels:
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: backup
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels:
            app.kubernetes.io/name: raftos
            app.kubernetes.io/instance: raftos
            app.kubernetes.io/component: backup
        spec:
          serviceAccountName: raftos
          automountServiceAccountToken: false
          enableServiceLinks: false
          restartPolicy: Never
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          # Prune only after a successful backup.
          initContainers:
            - name: create
              image: raftos:0.13.0
              command: [tini, --, python3, /opt/backup/backup.py]
              # Append --shared-target if the target has only another cluster's backups, as after a reinstall.
              args: [create, "$(BACKUP_TARGET)"]
              envFrom:
                - configMapRef: {name: raftos-backup}
                - secretRef: {name: raftos-backup}
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              volumeMounts:
                - {name: secret, mountPath: /etc/raftos, readOnly: true}
                - {name: program, mountPath: /opt/backup}
                - {name: tmp, mountPath: /tmp}
          containers:
            - name: prune
              image: raftos:0.13.0
              args: [backup, prune, "$(BACKUP_TARGET)", --keep=7]
              envFrom:
                - configMapRef: {name: raftos-backup}
                - secretRef: {name: raftos-backup}
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              volumeMounts:
                - {name: secret, mountPath: /etc/raftos, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: secret, secret: {secretName: raftos, defaultMode: 0440}}
            - {name: program, configMap: {name: raftos-backup-program}}
            - {name: tmp, emptyDir: {}}
---
# Sets the backups' maximum age. It is a Job of its own, so that the alarm also reports a CronJob that never starts.
apiVersion: batch/v1
kind: Job
metadata:
  name: raftos-backup-maxage
  labels:
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: backup
spec:
  # A Job cannot be changed or restarted, so the next `kubectl apply` must find none.
  ttlSecondsAfterFinished: 0
  activeDeadlineSeconds: 21600
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftos
        app.kubernetes.io/instance: raftos
        app.kubernetes.io/component: backup
    spec:
      serviceAccountName: raftos
      automountServiceAccountToken: false
      enableServiceLinks: false
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: maxage
          image: raftos:0.13.0
          command: [tini, --, python3, /opt/backup/backup.py]
          args: [maxage, --schedule, SCHEDULE]  # kustomization.yaml copies the schedule here.
          envFrom:
            - configMapRef: {name: raftos-backup}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: secret, mountPath: /etc/raftos, readOnly: true}
            - {name: program, mountPath: /opt/backup}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: secret, secret: {secretName: raftos, defaultMode: 0440}}
        - {name: program, configMap: {name: raftos-backup-program}}
        - {name: tmp, emptyDir: {}}
