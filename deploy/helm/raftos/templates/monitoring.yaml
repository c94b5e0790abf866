{{- /* `python -m tools.generate` copies both files from deploy/prometheus and deploy/grafana. */ -}}
{{- $labels := include "raftos.objectLabels" (list . "member") | fromYaml }}
{{- if (.Values.prometheusRule).enabled }}
{{- $spec := .Files.Get "files/alerts.yml" | fromYaml }}
{{- range $rule := (first $spec.groups).rules }}
{{- $expr := $rule.expr }}
{{- if $.Values.prometheusRule.releaseOnly }}
{{- /* Put this release's job after each metric's name, and join it to the matchers that follow. */}}
{{- $selector := printf "${1}{job=%q}" (include "raftos.scrapeJob" $) }}
{{- $expr = replace `{job=~"raftos.*"}` "" $expr }}
{{- $expr = regexReplaceAll `\b(raftos_\w+|up|ALERTS)\b` $expr $selector | replace "}{" ", " }}
{{- end }}
{{- /* `absent` has no series to take a namespace from. */}}
{{- $expr = regexReplaceAll `absent\([^)]*\)` $expr (printf `label_replace(${0}, "namespace", %q, "", "")` $.Release.Namespace) }}
{{- $_ := set $rule "expr" $expr }}
{{- $_ := merge $rule.labels ($.Values.prometheusRule.alertLabels | default dict) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "raftos.name" . }}
  labels:
    {{- merge dict (.Values.prometheusRule.labels | default dict) $labels | toYaml | nindent 4 }}
spec:
  {{- toYaml $spec | nindent 2 }}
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
