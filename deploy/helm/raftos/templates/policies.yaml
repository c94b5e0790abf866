{{- $name := include "raftos.name" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftos.objectLabels" (list . "member") | nindent 4 }}
spec:
  maxUnavailable: 1
  {{- with .Values.unhealthyPodEvictionPolicy }}
  unhealthyPodEvictionPolicy: {{ . }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "raftos.labels" (list . "member") | nindent 6 }}
{{- $policy := .Values.networkPolicy | default dict }}
{{- if dig "enabled" true $policy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftos.objectLabels" (list . "member") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "raftos.labels" (list . "member") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: api
        {{- with include "raftos.etcdPort" . }}
        - port: etcd
        {{- end }}
        {{- if (.Values.dns).enabled }}
        - {port: dns, protocol: UDP}
        - {port: dns-tcp, protocol: TCP}
        {{- end }}
      {{- with $policy.from }}
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: raftos
              app.kubernetes.io/instance: {{ $name }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "raftos.labels" (list . "member") | nindent 14 }}
      ports:
        - port: peers
{{- end }}
