{{- $name := include "raftos.name" . -}}
{{- if .Values.agents }}
{{- $agent := .Values.agent | default dict }}
{{- $drain := hasKey $agent "drainSeconds" | ternary $agent.drainSeconds 60 | int }}
{{- $needsShm := true }}
{{- range $agent.extraVolumeMounts }}{{ if eq (clean .mountPath) "/dev/shm" }}{{ $needsShm = false }}{{ end }}{{ end }}
{{- /* The agent offers the memory that its pod requests, unless `extraEnv` gives an amount. */}}
{{- $extraEnv := $agent.extraEnv | default list | deepCopy }}
{{- /* The agent itself needs 128Mi, so that request, which `--reuse-values` can keep, is no offer. */}}
{{- $offersRequest := ne (toString (($agent.resources).requests).memory) "128Mi" }}
{{- if $offersRequest }}
{{- $offer := dict }}
{{- range $extraEnv }}{{ if eq .name "RAFTOS_RESOURCES" }}{{ $offer = . }}{{ end }}{{ end }}
{{- if not $offer }}
{{- $offer = dict "name" "RAFTOS_RESOURCES" }}
{{- $extraEnv = prepend $extraEnv $offer }}
{{- end }}
{{- if not (or $offer.valueFrom (regexMatch `(^|,)\s*memory\s*=|^\s*\{` ($offer.value | default ""))) }}
{{- $_ := set $offer "value" (list $offer.value "memory=$(POD_MEMORY)" | compact | join ",") }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-agent
  labels:
    {{- include "raftos.objectLabels" (list . "agent") | nindent 4 }}
spec:
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "raftos.labels" (list . "agent") | nindent 6 }}
  template:
    metadata:
      {{- include "raftos.podMetadata" (list . $agent "agent") | nindent 6 }}
    spec:
      {{- include "raftos.pod" (list . $agent "agent") | nindent 6 }}
      # The drain, 10 s for tasks to stop, 300 s for jobs to upload their checkpoints, and 30 s to exit.
      terminationGracePeriodSeconds: {{ add $drain 340 }}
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
              value: https://{{ $name }}.$(POD_NAMESPACE).svc:4001
            - name: RAFTOS_TOKEN_FILE
              value: /etc/raftos/token
            - name: RAFTOS_HOME
              value: /var/lib/raftos
            - name: RAFTOS_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: RAFTOS_DRAIN_TIMEOUT_S
              value: {{ quote $drain }}
            {{- if $offersRequest }}
            - name: POD_MEMORY
              valueFrom:
                resourceFieldRef: {resource: requests.memory, divisor: "1"}
            {{- end }}
            {{- with $extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          readinessProbe:
            exec:
              command: [sh, -c, 'test -e "${RAFTOS_READY_FILE:-/}"']
            periodSeconds: 3
            timeoutSeconds: 3
          lifecycle:
            postStart:
              exec:
                {{- /* In an emptyDir, the kubelet would let tasks replace the agent's files. */}}
                command: [sh, -c, "test ! -O /var/tmp || chmod 1777 /var/tmp{{ if $agent.dataVolume }}; test ! -O /var/lib/raftos || chmod go-w /var/lib/raftos{{ end }}"]
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "raftos.override" (list "raftos.agentSecurity" $agent.securityContext) | nindent 12 }}
          resources:
            {{- include "raftos.override" (list "raftos.agentResources" $agent.resources) | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/raftos
              subPathExpr: $(POD_NAMESPACE)/{{ $name }}
            - name: token
              mountPath: /etc/raftos
              readOnly: true
            - name: data
              mountPath: /var/tmp
              subPathExpr: $(POD_NAMESPACE)/{{ $name }}/tmp
            - name: tmp
              mountPath: /tmp
            {{- if $needsShm }}
            - name: raftos-shm
              mountPath: /dev/shm
            {{- end }}
            {{- include "raftos.items" $agent.extraVolumeMounts | nindent 12 }}
        {{- include "raftos.items" $agent.extraContainers | nindent 8 }}
      volumes:
        - name: data
          {{- $hostPath := dict "hostPath" (dict "path" "/var/lib/raftos-agent" "type" "DirectoryOrCreate") }}
          {{- $agent.dataVolume | default $hostPath | toYaml | nindent 10 }}
        - name: token
          secret:
            {{- with include "raftos.agentSecretName" . }}
            secretName: {{ . }}
            {{- else }}
            secretName: {{ $name }}-agent-token
            # The pod waits until the Job has stored this key.
            items: [{key: agent, path: token}]
            {{- end }}
            defaultMode: 0400
        - name: tmp
          emptyDir: {}
        {{- if $needsShm }}
        - name: raftos-shm
          emptyDir: {medium: Memory}
        {{- end }}
        {{- include "raftos.items" $agent.extraVolumes | nindent 8 }}
{{- end }}
