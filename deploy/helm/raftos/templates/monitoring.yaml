{{- /* `python -m tools.generate` copies both files from deploy/prometheus and deploy/grafana. */ -}}
{{- $labels := include "raftos.objectLabels" (list . "member") | fromYaml }}
{{- if (.Values.prometheusRule).enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "raftos.name" . }}
  labels:
    {{- merge dict (.Values.prometheusRule.labels | default dict) $labels | toYaml | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- if (.Values.grafanaDashboard).enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raftos.name" . }}-dashboard
  labels:
    {{- merge dict (.Values.grafanaDashboard.labels | default (dict "grafana_dashboard" "1")) $labels | toYaml | nindent 4 }}
  {{- with .Values.grafanaDashboard.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  raftos.json: {{ .Files.Get "files/raftos.json" | toJson }}
{{- end }}
