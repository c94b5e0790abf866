# Daily backups, and an alarm if they stop. Create the Secret raftos-backup (docs/operations/kubernetes.md),
# set the target here and the schedule in backup.yaml, and run `kubectl apply -k deploy/kubernetes/backup`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - backup.yaml
configMapGenerator:
  - name: raftos-backup
    literals:
      # Give each cluster its own.
      - BACKUP_TARGET=s3://backups/main
      - RAFTOS_ENDPOINTS=https://raftos:4001
      - RAFTOS_SECRET_FILE=/etc/raftos/secret
      - RAFTOS_HOME=/tmp/raftos
  - name: raftos-backup-program
    files:
      - backup.py
replacements:
  - source: {kind: CronJob, fieldPath: spec.schedule}
    targets:
      - select: {kind: Job}
        fieldPaths: [spec.template.spec.containers.0.args.2]
images:
  - name: raftos
    newName: raftos
    newTag: 0.13.0
