{{- /* Both Jobs decide when they run: a rollback reuses an old render, and Argo CD renders without a cluster. */ -}}
{{- $safe := .Values.safeRollout | default dict }}
{{- $replicas := int .Values.replicas }}
{{- if and $replicas (include "raftos.isRolloutSafe" .) }}
{{- $name := include "raftos.name" . }}
{{- $members := include (print .Template.BasePath "/members.yaml") . | fromYaml }}
{{- $target := printf "%d-%s" $replicas (get $members.spec.template.metadata.annotations "checksum/raftos") }}
{{- $list := dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "list") }}
{{- $get := dict "apiGroups" (list "apps") "resources" (list "statefulsets") "verbs" (list "get") "resourceNames" (list $name) }}

{{- /* The override names one target, because `--reuse-values` carries it into later upgrades. */}}
{{- $hook := eq $target ($safe.override | default "") | ternary "pre-rollback" "pre-upgrade,pre-rollback" }}
{{- $env := list (dict "name" "TARGET_SPEC" "value" (toJson $members.spec | b64enc)) }}
{{- include "raftos.job" (dict "root" . "args" (list "check" $name $target) "env" $env "rules" (list $list $get) "hook" $hook "target" $target) }}

{{- /* Not a hook: `helm upgrade --wait` would wait for the members before it ran. */}}
{{- $pods := list }}
{{- range until $replicas }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
{{- $rules := list $list (dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "delete") "resourceNames" $pods) $get }}
{{- include "raftos.job" (dict "root" . "args" (list "revive" $name) "rules" $rules "target" $target) }}
{{- else if include "raftos.isRolloutSafe" . }}
{{- /* While the cluster is paused, this account records that the release has the Jobs. */}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "raftos.jobName" (list . "revive") }}
  labels:
    {{- include "raftos.objectLabels" (list . "setup") | nindent 4 }}
{{- end }}
