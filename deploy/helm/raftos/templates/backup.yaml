{{- define "raftos.backupContainer" -}}
{{- $backup := .Values.backup }}
{{- include "raftos.container" (list . $backup) }}
env:
  - name: RAFTOS_SECRET_FILE
    value: /etc/raftos/secret
  - name: RAFTOS_HOME
    value: /tmp/raftos
  - name: RAFTOS_ENDPOINTS
    value: {{ include "raftos.endpoint" . }}
  {{- with $backup.existingClaim }}
  - name: BACKUP_CLAIM
    value: {{ quote . }}
  {{- end }}
  {{- with $backup.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- include "raftos.override" (list "raftos.security" $backup.securityContext) | nindent 2 }}
resources: {{ include "raftos.resources" $backup }}
volumeMounts:
  - {name: secret, mountPath: /etc/raftos, readOnly: true}
  - {name: tmp, mountPath: /tmp}
  {{- if $backup.existingClaim }}
  - {name: backup, mountPath: /mnt/backup}
  {{- end }}
  {{- include "raftos.items" $backup.extraVolumeMounts | nindent 2 }}
{{- end }}

{{- $name := include "raftos.name" . }}
{{- $backup := .Values.backup | default dict }}
{{- /* A Job of its own, so that the alarm also reports a CronJob that never starts. */}}
{{- $maxAge := kindIs "invalid" $backup.maxAge | ternary "" (toString $backup.maxAge) }}
{{- $schedule := $backup.schedule | default "0 3 * * *" }}
{{- if and (or $maxAge $backup.enabled) (int .Values.replicas) }}
{{- $args := empty $maxAge | ternary (list "maxage" "--schedule" $schedule) (list "maxage" $maxAge) }}
{{- include "raftos.job" (dict "root" . "args" $args "program" "files/backup.py") }}
---
{{- end }}
{{- if $backup.enabled }}
{{- if eq (empty $backup.target) (empty $backup.existingClaim) }}
{{- fail "backup.enabled needs exactly one of backup.target and backup.existingClaim" }}
{{- end }}
{{- $target := $backup.target | default (printf "/mnt/backup/%s" $name) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ trunc 45 $name }}-backup
  labels:
    {{- include "raftos.objectLabels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ quote $schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      {{- if ne (toString $backup.activeDeadlineSeconds) "0" }}
      activeDeadlineSeconds: {{ $backup.activeDeadlineSeconds | default 21600 | int }}
      {{- end }}
      template:
        metadata:
          {{- include "raftos.podMetadata" (list . $backup "backup") | nindent 10 }}
        spec:
          {{- include "raftos.pod" (list . (omit $backup "initContainers") "backup") | nindent 10 }}
          restartPolicy: Never
          securityContext:
            {{- include "raftos.podSecurityContext" (list . $backup.podSecurityContext) | nindent 12 }}
          # Prune only after a successful backup.
          initContainers:
            {{- include "raftos.items" $backup.initContainers | nindent 12 }}
            - name: create
              command: [tini, --, python3, -c, {{ .Files.Get "files/backup.py" | quote }}]
              args:
                - create
                - {{ quote $target }}
                {{- if $backup.sharedTarget }}
                - --shared-target
                {{- end }}
                {{- if $backup.plaintext }}
                - --plaintext
                {{- end }}
              {{- include "raftos.backupContainer" . | nindent 14 }}
          containers:
            - name: prune
              # It deletes only this cluster's backups.
              args:
                - backup
                - prune
                - {{ quote $target }}
                - --keep={{ $backup.keep | default 7 | int }}
                {{- with $backup.keepDaily }}
                - --keep-daily={{ int . }}
                {{- end }}
                {{- with $backup.keepWeekly }}
                - --keep-weekly={{ int . }}
                {{- end }}
                {{- with $backup.keepMonthly }}
                - --keep-monthly={{ int . }}
                {{- end }}
              {{- include "raftos.backupContainer" . | nindent 14 }}
          volumes:
            - name: secret
              secret:
                secretName: {{ include "raftos.secretName" . }}
                defaultMode: 0440
            - name: tmp
              emptyDir: {}
            {{- with $backup.existingClaim }}
            - name: backup
              persistentVolumeClaim:
                claimName: {{ quote . }}
            {{- end }}
            {{- include "raftos.items" $backup.extraVolumes | nindent 12 }}
{{- end }}
