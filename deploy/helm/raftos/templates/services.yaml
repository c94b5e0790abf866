apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-members
  labels:
    {{- include "raftos.labels" (list . "member") | nindent 4 }}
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
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftos.labels" (list . "member") | nindent 4 }}
spec:
  selector:
    {{- include "raftos.labels" (list . "member") | nindent 4 }}
  ports:
    - name: api
      port: 4001
      targetPort: api
    {{- with include "raftos.etcdPort" . }}
    - name: etcd
      port: {{ . }}
      targetPort: etcd
    {{- end }}
