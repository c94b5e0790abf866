{{- define "raftos.probes" -}}
startupProbe: {httpGet: {path: /livez, port: api, scheme: HTTPS}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 900}
livenessProbe: {httpGet: {path: /livez, port: api, scheme: HTTPS}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: /readyz, port: api, scheme: HTTPS}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 2}
{{- end }}

{{- define "raftos.members" -}}
{{- $name := include "raftos.name" . -}}
{{- $pod := set (omit .Values "affinity") "affinity" (include "raftos.affinity" . | fromYaml) }}
{{- $restore := .Values.restoreFrom | default dict }}
{{- with $restore.secretName }}
{{- $_ := set $pod "extraEnvFrom" (append ($pod.extraEnvFrom | default list) (dict "secretRef" (dict "name" .))) }}
{{- end }}
{{- $claims := include "raftos.claims" . | fromYaml -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftos.objectLabels" (list . "member") | nindent 4 }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel
  minReadySeconds: 5
  updateStrategy:
    {{- if include "raftos.isOnDelete" . }}
    type: OnDelete
    {{- else }}
    type: RollingUpdate
    # Without this, a pod that is deleted during a rollout returns with the old template.
    rollingUpdate: {partition: 0}
    {{- end }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "raftos.labels" (list . "member") | nindent 6 }}
  template:
    metadata:
      {{- include "raftos.podMetadata" (list . $pod "member") | nindent 6 }}
    spec:
      {{- include "raftos.pod" (list . $pod "member") | nindent 6 }}
      terminationGracePeriodSeconds: 60
      securityContext:
        {{- include "raftos.podSecurityContext" (list . .Values.podSecurityContext) | nindent 8 }}
      containers:
        - name: raftos
          {{- include "raftos.container" (list . $pod) | nindent 10 }}
          args: [start]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTOS_SERVICE
              value: {{ $name }}-members.$(POD_NAMESPACE).svc
            - name: RAFTOS_ADVERTISE
              value: $(POD_NAME).$(RAFTOS_SERVICE)
            - name: RAFTOS_SEEDS
              value: {{ include "raftos.seeds" . }}
            - name: RAFTOS_INCARNATION
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            - name: RAFTOS_SECRET_FILE
              value: /etc/raftos/secret
            - name: RAFTOS_HOME
              value: /var/lib/raftos
            - name: RAFTOS_TASKS
              value: "false"
            {{- with include "raftos.etcdPort" . }}
            - name: RAFTOS_ETCD_LISTEN
              value: ":{{ . }}"
            {{- end }}
            {{- range $variable, $value := include "raftos.memberSettings" . | fromYaml }}
            - name: {{ $variable }}
              value: {{ quote $value }}
            {{- end }}
            {{- range $variable, $secret := dict "RAFTOS_ALARM_WEBHOOK" (.Values.alarms).webhookSecret "RAFTOS_HEARTBEAT_URL" (.Values.alarms).heartbeatSecret }}
            {{- if $secret }}
            - name: {{ $variable }}
              valueFrom:
                secretKeyRef: {name: {{ quote $secret }}, key: url}
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: api
              containerPort: 4001
            - name: peers
              containerPort: 4002
            {{- with include "raftos.etcdPort" . }}
            - name: etcd
              containerPort: {{ . }}
            {{- end }}
            {{- if (.Values.dns).enabled }}
            - {name: dns, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600, protocol: TCP}
            {{- end }}
          {{- range $key, $probe := include "raftos.probes" . | fromYaml }}
          {{ $key }}: {{ mergeOverwrite $probe (get $.Values $key | default dict) | toJson }}
          {{- end }}
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "raftos.override" (list "raftos.security" .Values.securityContext) | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/raftos
            - name: secret
              mountPath: /etc/raftos
              readOnly: true
            - name: tmp
              mountPath: /tmp
            {{- if $claims.cold }}
            - name: cold
              mountPath: /mnt/cold
            {{- end }}
            {{- if (.Values.certificate).names }}
            - {name: raftos-tls, mountPath: /etc/raftos-tls, readOnly: true}
            {{- end }}
            {{- include "raftos.items" .Values.extraVolumeMounts | nindent 12 }}
        {{- include "raftos.items" .Values.extraContainers | nindent 8 }}
      volumes:
        - name: secret
          secret:
            secretName: {{ include "raftos.secretName" . }}
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
        {{- if (.Values.certificate).names }}
        - name: raftos-tls
          secret:
            secretName: {{ include "raftos.certificateSecretName" . | quote }}
            defaultMode: 0440
            {{- if .Values.certificate.issuerRef }}
            # The member starts, and warns, while the certificate is not issued.
            optional: true
            {{- end }}
        {{- end }}
        {{- include "raftos.items" .Values.extraVolumes | nindent 8 }}
      {{- include "raftos.spread" (list . $pod "member" (list "kubernetes.io/hostname" "topology.kubernetes.io/zone")) | nindent 6 }}
  volumeClaimTemplates:
    {{- range $claim, $storage := $claims }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: {{ $claim }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $storage.size }}
    {{- end }}
{{- end }}

{{- /* The checksum shows the Job in rollout.yaml which pods an upgrade would restart. */}}
{{- $members := include "raftos.members" . | fromYaml }}
{{- with $members.Error }}{{ fail . }}{{ end }}
{{- $template := $members.spec.template }}
{{- $_ := merge $template.metadata (dict "annotations" (dict "checksum/raftos" (toJson $template | sha256sum | trunc 10))) }}
{{- toYaml $members }}
