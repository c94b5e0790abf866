apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftos.labels" (list . "member") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftos.labels" (list . "member") | nindent 6 }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftos.labels" (list . "member") | nindent 4 }}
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
    - from:
        - podSelector:
            matchLabels:
              {{- include "raftos.labels" (list . "member") | nindent 14 }}
      ports:
        - port: peers
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftos.labels" (list . "member") | nindent 4 }}
automountServiceAccountToken: false
