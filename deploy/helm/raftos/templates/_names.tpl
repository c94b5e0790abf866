{{- /* The name of the StatefulSet, and the prefix of all other names. */ -}}
{{- define "raftos.name" -}}
{{- .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- define "raftos.secretName" -}}
{{- .Values.existingSecret | default (include "raftos.name" .) }}
{{- end }}

{{- define "raftos.certificateSecretName" -}}
{{- .Values.certificate.secretName | default (printf "%s-tls" (include "raftos.name" .)) }}
{{- end }}

{{- /* Who provided the cluster secret: `chart` or `user`. Empty if it does not exist yet. */ -}}
{{- define "raftos.secretOrigin" -}}
{{- if .Values.existingSecret }}user
{{- else }}
{{- with lookup "v1" "Secret" .Release.Namespace (include "raftos.name" .) }}{{ dig "metadata" "annotations" "raftos/origin" "user" . }}{{ end }}
{{- end }}
{{- end }}

{{- /* The Secret with a manually created agent token; empty if the chart creates the token. */ -}}
{{- define "raftos.agentSecretName" -}}
{{- $manual := printf "%s-agent" (include "raftos.name" .) }}
{{- if (.Values.agent).existingSecret }}{{ .Values.agent.existingSecret }}
{{- else if lookup "v1" "Secret" .Release.Namespace $manual }}{{ $manual }}
{{- end }}
{{- end }}

{{- /* A component's service account. Arguments: the root context, the component's values and its name. */ -}}
{{- define "raftos.accountName" -}}
{{- $name := include "raftos.name" (index . 0) }}
{{- $account := (index . 1).serviceAccount | default dict }}
{{- $account.name | default (empty $account.annotations | ternary $name (printf "%s-%s" $name (index . 2))) }}
{{- end }}

{{- define "raftos.endpoint" -}}
https://{{ include "raftos.name" . }}:4001
{{- end }}

{{- /* The label `job` of the members' metrics. */ -}}
{{- define "raftos.scrapeJob" -}}
raftos/{{ .Release.Namespace }}/{{ include "raftos.name" . }}
{{- end }}

{{- define "raftos.isOnDelete" -}}
{{- if eq ((.Values.updateStrategy).type | default "") "OnDelete" }}true{{ end }}
{{- end }}

{{- /* Labels of one component: `include "raftos.labels" (list . "member")`. */ -}}
{{- define "raftos.labels" -}}
app.kubernetes.io/name: raftos
app.kubernetes.io/instance: {{ include "raftos.name" (index . 0) }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- /* Those labels and `commonLabels`, which no selector may use: selectors cannot change. */ -}}
{{- define "raftos.objectLabels" -}}
{{- merge (include "raftos.labels" . | fromYaml) ((index . 0).Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{- /* At most three seeds, so that scaling further does not restart the pods. */ -}}
{{- define "raftos.seeds" -}}
{{- $seeds := list }}
{{- range $number := until (int (max 1 (min 3 .Values.replicas))) }}
{{- $seeds = append $seeds (printf "%s-%d.$(RAFTOS_SERVICE)" (include "raftos.name" $) $number) }}
{{- end }}
{{- join "," $seeds }}
{{- end }}

{{- /* The port of the etcd API; empty if it is disabled. */ -}}
{{- define "raftos.etcdPort" -}}
{{- if (.Values.etcd).enabled }}{{ .Values.etcd.port | default 2379 }}{{ end }}
{{- end }}

{{- /* A restore without the original's secret is a drill, which must not run the original's work too. */ -}}
{{- define "raftos.isRestorePaused" -}}
{{- $restore := .Values.restoreFrom | default dict }}
{{- $isPaused := kindIs "bool" $restore.paused | ternary $restore.paused (empty .Values.existingSecret) }}
{{- if and $restore.target $isPaused }}true{{ end }}
{{- end }}

{{- /* The backup that `restoreFrom` names, as its target and any id; empty if there is none. */ -}}
{{- define "raftos.restoreSource" -}}
{{- list (.Values.restoreFrom).target (.Values.restoreFrom).id | compact | join " " }}
{{- end }}

{{- /* The members' variables that follow from optional values, as a map. */ -}}
{{- define "raftos.memberSettings" -}}
{{- $names := (.Values.service).hosts | default list }}
{{- if (.Values.ingress).enabled }}
{{- $names = concat $names (.Values.ingress.hosts | default list) }}
{{- end }}
{{- with (.Values.certificate).names }}
{{- range . }}{{ $names = without $names . }}{{ end }}
RAFTOS_CERTIFICATE_NAMES: {{ join "," . | quote }}
RAFTOS_CERTIFICATE_FILE: /etc/raftos-tls/tls.crt
RAFTOS_CERTIFICATE_KEY_FILE: /etc/raftos-tls/tls.key
{{- end }}
{{- with $names }}
RAFTOS_NAMES: {{ uniq . | join "," | quote }}
{{- end }}
{{- if (.Values.etcd).clientCertificates }}
RAFTOS_ETCD_CLIENT_CERTIFICATES: "true"
{{- end }}
{{- if (.Values.dns).enabled }}
RAFTOS_DNS_LISTEN: ":8600"
{{- end }}
{{- if (.Values.coldStorage).enabled }}
RAFTOS_COLD_DIR: /mnt/cold
{{- with .Values.coldStorage.after }}
RAFTOS_COLD_AFTER: {{ quote . }}
{{- end }}
{{- end }}
{{- $restore := .Values.restoreFrom | default dict }}
{{- with $restore.target }}
RAFTOS_RESTORE_FROM: {{ quote . }}
{{- with $restore.id }}
RAFTOS_RESTORE_ID: {{ quote . }}
{{- end }}
{{- if include "raftos.isRestorePaused" $ }}
RAFTOS_RESTORE_PAUSED: "true"
{{- end }}
{{- if $restore.plaintext }}
RAFTOS_PLAINTEXT: "true"
{{- end }}
{{- end }}
{{- end }}

{{- /* The members' claim templates, as a map from their names to `size`, `class` and the value's `key`. */ -}}
{{- define "raftos.claims" -}}
data: {{ dict "key" "storage" "size" .Values.storage.size "class" .Values.storage.class | toJson }}
{{- if (.Values.coldStorage).enabled }}
cold: {{ dict "key" "coldStorage" "size" (.Values.coldStorage.size | default "500Gi") "class" .Values.coldStorage.class | toJson }}
{{- end }}
{{- end }}

{{- /* A Service up to its ports. Arguments: the root context, its name, the component and its values. */ -}}
{{- define "raftos.service" -}}
{{- $labels := include "raftos.labels" (list (index . 0) (index . 2)) }}
{{- $values := index . 3 | default dict -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ index . 1 }}
  labels: {{- include "raftos.objectLabels" (list (index . 0) (index . 2)) | nindent 4 }}
  {{- with $values.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- range $key, $value := omit $values "annotations" "hosts" "nodePort" }}
  {{- if $value }}
  {{- dict $key $value | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  selector: {{- $labels | nindent 4 }}
{{- end }}
