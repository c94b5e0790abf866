{{- $name := include "raftos.name" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  labels:
    {{- include "raftos.objectLabels" (list . "member") | nindent 4 }}
  {{- with include "raftos.restoreSource" . }}
  annotations:
    raftos/restored-from: {{ quote . }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "raftos.labels" (list . "member") | nindent 4 }}
  ports:
    - name: api
      port: 4001
      targetPort: api
    - name: peers
      port: 4002
      targetPort: peers
    {{- with include "raftos.etcdPort" . }}
    - name: etcd
      port: {{ . }}
      targetPort: etcd
    {{- end }}
---
{{ include "raftos.service" (list . $name "member" .Values.service) }}
  ports:
    - name: api
      port: 4001
      targetPort: api
      {{- with (.Values.service).nodePort }}
      nodePort: {{ . }}
      {{- end }}
    {{- with include "raftos.etcdPort" . }}
    - name: etcd
      port: {{ . }}
      targetPort: etcd
    {{- end }}
{{- if (.Values.dns).enabled }}
{{- range $suffix, $service := dict "dns" .Values.dns.service "dns-all" .Values.dns.fallbackService }}
---
# DNS has no authentication, so exposing the API must not expose it too.
{{ include "raftos.service" (list $ (printf "%s-%s" $name $suffix) "member" $service) }}
  {{- if eq $suffix "dns-all" }}
  # Without a quorum no member is ready. This includes dead members too, so it is only a fallback.
  publishNotReadyAddresses: true
  {{- end }}
  ports:
    {{- range $port, $protocol := dict "dns" "UDP" "dns-tcp" "TCP" }}
    - name: {{ $port }}
      port: 53
      protocol: {{ $protocol }}
      targetPort: {{ $port }}
      {{- with ($service).nodePort }}
      nodePort: {{ . }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- if (.Values.ingress).enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftos.objectLabels" (list . "member") | nindent 4 }}
  {{- with .Values.ingress.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with .Values.ingress.tls }}
  tls: {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    {{- range .Values.ingress.hosts }}
    - host: {{ quote . }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: {{ $name }}, port: {name: api}}
    {{- end }}
{{- end }}
