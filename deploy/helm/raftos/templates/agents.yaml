{{- if .Values.agents }}
{{- $agent := .Values.agent | default dict }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-agent
  labels:
    {{- include "raftos.labels" (list . "agent") | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "raftos.labels" (list . "agent") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftos.labels" (list . "agent") | nindent 8 }}
      {{- with $agent.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "raftos.pod" (list . $agent) | nindent 6 }}
      terminationGracePeriodSeconds: 30
      securityContext:
        {{- include "raftos.override" (list "raftos.agentPodSecurity" $agent.podSecurityContext) | nindent 8 }}
      containers:
        - name: agent
          {{- include "raftos.container" (list . $agent) | nindent 10 }}
          args: [start, --agent]
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTOS_ENDPOINTS
              value: https://{{ .Release.Name }}.$(POD_NAMESPACE).svc:4001
            - name: RAFTOS_TOKEN_FILE
              value: /etc/raftos/token
            - name: RAFTOS_HOME
              value: /var/lib/raftos
            - name: RAFTOS_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            {{- with $agent.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "raftos.override" (list "raftos.agentSecurity" $agent.securityContext) | nindent 12 }}
          resources:
            {{- include "raftos.override" (list "raftos.agentResources" $agent.resources) | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/raftos
              subPathExpr: $(POD_NAMESPACE)/{{ .Release.Name }}
            - name: token
              mountPath: /etc/raftos
              readOnly: true
            - name: work
              mountPath: /var/tmp
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: data
          hostPath:
            path: /var/lib/raftos-agent
            type: DirectoryOrCreate
        - name: token
          secret:
            secretName: {{ .Release.Name }}-agent
            defaultMode: 0400
        - name: work
          emptyDir: {}
        - name: tmp
          emptyDir: {}
{{- end }}
