{{- $monitor := .Values.serviceMonitor | default dict }}
{{- if $monitor.enabled }}
{{- $secret := $monitor.secretName | default (printf "%s-metrics" .Release.Name) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- merge dict ($monitor.labels | default dict) (include "raftos.labels" (list . "member") | fromYaml) | toYaml | nindent 4 }}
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
        serverName: {{ .Release.Name }}-members.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ quote $secret }}, key: ca.pem}
      relabelings:
        # Both services match the selector. Scrape each member once.
        - action: keep
          sourceLabels: [__meta_kubernetes_service_name]
          regex: {{ .Release.Name }}-members
        # The alert rules expect one job per cluster, with a name that starts with "raftos".
        - action: replace
          targetLabel: job
          replacement: raftos/{{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}
