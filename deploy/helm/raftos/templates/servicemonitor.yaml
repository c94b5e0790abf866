{{- $name := include "raftos.name" . -}}
{{- $monitor := .Values.serviceMonitor | default dict }}
{{- if $monitor.enabled }}
{{- $secret := $monitor.secretName | default (printf "%s-metrics" $name) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- merge dict ($monitor.labels | default dict) (include "raftos.objectLabels" (list . "member") | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "raftos.labels" (list . "member") | nindent 6 }}
  endpoints:
    - port: api
      scheme: https
      interval: {{ $monitor.interval | default "30s" }}
      authorization:
        credentials: {name: {{ quote $secret }}, key: token}
      tlsConfig:
        serverName: {{ $name }}-members.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ quote $secret }}, key: ca.pem}
      relabelings:
        # Several services match the selector. Scrape each member once.
        - action: keep
          sourceLabels: [__meta_kubernetes_service_name]
          regex: {{ $name }}-members
        # The alert rules expect one job per cluster, with a name that starts with "raftos".
        - action: replace
          targetLabel: job
          replacement: {{ include "raftos.scrapeJob" . }}
{{- end }}
