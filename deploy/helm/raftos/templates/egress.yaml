{{- /* The policies that a namespace which denies all traffic needs, besides the members' in policies.yaml. */ -}}

{{- define "raftos.ownPods" -}}
podSelector:
  matchLabels:
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: {{ include "raftos.name" . }}
{{- end }}

{{- define "raftos.commonEgress" -}}
- to: [{{ include "raftos.ownPods" . | fromYaml | toJson }}]
- ports:
    - {port: 53, protocol: UDP}
    - {port: 53, protocol: TCP}
    {{- if (.Values.openshift).enabled }}
    - {port: 5353, protocol: UDP}
    - {port: 5353, protocol: TCP}
    {{- end }}
{{- end }}

{{- /* The policy of a Job that calls the Kubernetes API, without its metadata. */ -}}
{{- define "raftos.jobPolicy" -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
spec:
  podSelector:
    matchLabels:
      {{- include "raftos.labels" (list . "setup") | nindent 6 }}
  policyTypes: [Egress]
  egress:
    {{- include "raftos.commonEgress" . | nindent 4 }}
    {{- with .Values.networkPolicy.egress.apiServer }}
    - {{ toJson . }}
    {{- else }}
    - ports: [{port: 443}, {port: 6443}, {port: 8443}]
    {{- end }}
{{- end }}

{{- if ((.Values.networkPolicy).egress).enabled }}
{{- $name := include "raftos.name" . }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-egress
  labels:
    {{- include "raftos.objectLabels" (list . "member") | nindent 4 }}
spec:
  {{- include "raftos.ownPods" . | nindent 2 }}
  policyTypes: [Egress]
  egress:
    {{- include "raftos.commonEgress" . | nindent 4 }}
    {{- include "raftos.items" .Values.networkPolicy.egress.extraRules | nindent 4 }}
{{- with .Values.networkPolicy.egress.alarmRules }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-alarms
  labels:
    {{- include "raftos.objectLabels" (list $ "member") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "raftos.labels" (list $ "member") | nindent 6 }}
  policyTypes: [Egress]
  egress: {{ toJson . }}
{{- end }}
{{- range $component, $_ := pick (include "raftos.components" . | fromYaml) "agent" "gateway" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-{{ $component }}
  labels:
    {{- include "raftos.objectLabels" (list $ $component) | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "raftos.labels" (list $ $component) | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - {{ include "raftos.ownPods" $ | fromYaml | toJson }}
        {{- include "raftos.items" $.Values.networkPolicy.from | nindent 8 }}
    {{- if and (eq $component "gateway") (not $.Values.networkPolicy.from) }}
    - ports: [{port: http}]
    {{- end }}
{{- end }}
{{- end }}
