{{- /* Both Jobs decide when they run: a rollback reuses an old render, and Argo CD renders without a cluster. */ -}}
{{- $safe := .Values.safeRollout | default dict }}
{{- $replicas := int .Values.replicas }}
{{- if and $replicas (include "raftos.isRolloutSafe" .) }}
{{- $name := include "raftos.name" . }}
{{- $members := include (print .Template.BasePath "/members.yaml") . | fromYaml }}
{{- $target := printf "%d-%s" $replicas (get $members.spec.template.metadata.annotations "checksum/raftos") }}
{{- $list := dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "list") }}
{{- $get := dict "apiGroups" (list "apps") "resources" (list "statefulsets") "verbs" (list "get") "resourceNames" (list $name) }}

{{- /*
The override's code names the target and the live state, because `--reuse-values` carries it into later upgrades,
which can restart the members with the same target.
*/}}
{{- $state := list }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $state = list .metadata.uid .metadata.generation }}
{{- else }}
{{- range until $replicas }}
{{- with lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name .) }}{{ $state = append $state .metadata.uid }}{{ end }}
{{- end }}
{{- end }}
{{- $code := $target }}
{{- with $state }}{{ $code = printf "%d-%s" $replicas (list $target . | toJson | sha256sum | trunc 10) }}{{ end }}
{{- $hook := eq $code ($safe.override | default "") | ternary "pre-rollback" "pre-upgrade,pre-rollback" }}
{{- $env := list (dict "name" "TARGET_SPEC" "value" (toJson $members.spec | b64enc)) }}
{{- if $safe.assumeRestart }}{{ $env = append $env (dict "name" "ASSUME_RESTART" "value" "true") }}{{ end }}
{{- include "raftos.job" (dict "root" . "args" (list "check" $name $code) "env" $env "rules" (list $list $get) "hook" $hook "target" $target) }}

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
{{- else if and $replicas (not (kindIs "bool" $safe.enabled)) }}
{{- /*
This part of the check needs no Role, so only `safeRollout.enabled=false` turns it off. It is in every render,
because Argo CD renders each sync as an install, and runs this hook even before the first.
*/}}
{{- include "raftos.job" (dict "root" . "args" (list "floor") "hook" "pre-upgrade") }}
{{- end }}
