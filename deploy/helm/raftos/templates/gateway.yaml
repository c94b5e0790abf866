{{- if (.Values.gateway).enabled }}
{{- $name := include "raftos.name" . }}
{{- $gateway := .Values.gateway }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-gateway
  labels:
    {{- include "raftos.objectLabels" (list . "gateway") | nindent 4 }}
spec:
  replicas: {{ dig "replicas" 2 $gateway }}
  selector:
    matchLabels:
      {{- include "raftos.labels" (list . "gateway") | nindent 6 }}
  template:
    metadata:
      {{- include "raftos.podMetadata" (list . $gateway "gateway") | nindent 6 }}
    spec:
      {{- include "raftos.pod" (list . $gateway "gateway") | nindent 6 }}
      securityContext:
        {{- include "raftos.podSecurityContext" (list . $gateway.podSecurityContext) | nindent 8 }}
      containers:
        - name: gateway
          {{- include "raftos.container" (list . $gateway) | nindent 10 }}
          # HAProxy sizes its tables by the limit on open files, which some container runtimes set to 2^30.
          command:
            - tini
            - --
            - sh
            - -c
            - |
              ulimit -n 65536 2>/dev/null
              case $GATEWAY_POD_IP in *:*) any='[::]';; *) any=0.0.0.0;; esac
              exec raftos "$@" "--listen=$any:8080"
            - sh
          args: [gateway, run, "--dir=/tmp/gateway"]
          env:
            - {name: GATEWAY_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: RAFTOS_ENDPOINTS, value: {{ include "raftos.endpoint" . | quote }}}
            - {name: RAFTOS_TOKEN_FILE, value: /etc/raftos/token}
            - {name: RAFTOS_HOME, value: /tmp/raftos}
            {{- include "raftos.items" $gateway.extraEnv | nindent 12 }}
          ports:
            - {name: http, containerPort: 8080}
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "raftos.override" (list "raftos.security" $gateway.securityContext) | nindent 12 }}
          resources: {{ include "raftos.resources" $gateway }}
          volumeMounts:
            - {name: token, mountPath: /etc/raftos, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- include "raftos.items" $gateway.extraVolumeMounts | nindent 12 }}
        {{- include "raftos.items" $gateway.extraContainers | nindent 8 }}
      volumes:
        - name: token
          secret:
            secretName: {{ $name }}-gateway-token
            # The pod waits until the Job has stored this key.
            items: [{key: {{ $gateway.role | default "viewer" }}, path: token}]
            defaultMode: 0440
        - {name: tmp, emptyDir: {}}
        {{- include "raftos.items" $gateway.extraVolumes | nindent 8 }}
      {{- include "raftos.spread" (list . $gateway "gateway" (list "kubernetes.io/hostname")) | nindent 6 }}
---
{{ include "raftos.service" (list . (printf "%s-gateway" $name) "gateway" $gateway.service) }}
  ports:
    - name: http
      port: 80
      targetPort: http
      {{- with ($gateway.service).nodePort }}
      nodePort: {{ . }}
      {{- end }}
{{- end }}
