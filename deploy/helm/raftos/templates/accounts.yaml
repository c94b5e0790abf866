{{- /* Components share one plain account. One with annotations gets its own, so that tasks never inherit a cloud identity. */ -}}
{{- $accounts := dict (include "raftos.name" .) (dict "component" "member") }}
{{- range $component, $values := include "raftos.components" . | fromYaml }}
{{- $name := include "raftos.accountName" (list $ $values $component) }}
{{- $account := $values.serviceAccount | default dict }}
{{- if not (dig "create" true $account) }}
{{- $_ := set $accounts $name (dict "exists" true) }}
{{- else }}
{{- $_ := set $accounts $name (merge (get $accounts $name | default dict) (dict "component" $component "annotations" ($account.annotations | default dict | deepCopy))) }}
{{- end }}
{{- end }}
{{- range $name, $account := $accounts }}
{{- if not $account.exists }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftos.objectLabels" (list $ $account.component) | nindent 4 }}
  {{- with $account.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- end }}
