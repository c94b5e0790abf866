{{- /*
Pod settings shared by all components.
`helm upgrade --reuse-values` ignores this chart's values.yaml, so every value that chart 0.1.0 lacks may be missing.
*/ -}}

{{- /* Container fields. Arguments: the root context and the component's values. */ -}}
{{- define "raftos.container" -}}
{{- $root := index . 0 }}
{{- $values := index . 1 }}
{{- $image := $values.image | default $root.Values.image | default dict }}
{{- if kindIs "string" $image -}}
image: {{ quote $image }}
{{- else }}
{{- $shared := $root.Values.image | default dict }}
{{- $differs := or $image.repository $image.tag $image.digest | empty | not }}
{{- if kindIs "map" $shared }}
{{- $image = merge (deepCopy $image) ($differs | ternary (omit $shared "digest") $shared) }}
{{- else if and $differs (not $image.repository) }}
{{- $image = set (deepCopy $image) "repository" (regexReplaceAll "(:[^:/@]+)?(@.*)?$" $shared "") }}
{{- end }}
{{- $tag := $image.tag | default $root.Chart.AppVersion }}
{{- $name := printf "%s:%v" ($image.repository | default $root.Chart.Annotations.imageRepository) (kindIs "string" $tag | ternary $tag (int64 $tag)) }}
{{- if and (kindIs "string" $shared) (not $differs) }}
{{- $name = $shared }}
{{- end -}}
image: {{ list $name $image.digest | compact | join "@" | quote }}
{{- with $image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}
{{- with $values.extraEnvFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* A pod's metadata. Arguments: the root context, the component's values and its name. */ -}}
{{- define "raftos.podMetadata" -}}
{{- $labels := include "raftos.objectLabels" (list (index . 0) (index . 2)) | fromYaml -}}
labels: {{- mergeOverwrite $labels ((index . 1).podLabels | default dict) | toYaml | nindent 2 }}
{{- with (index . 1).podAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* More items for a list, such as `extraVolumes`. */ -}}
{{- define "raftos.items" -}}
{{- with . }}{{ toYaml . }}{{ end }}
{{- end }}

{{- /* Pod fields, with the same arguments as `raftos.podMetadata`. */ -}}
{{- define "raftos.pod" -}}
{{- $root := index . 0 -}}
serviceAccountName: {{ include "raftos.accountName" . }}
automountServiceAccountToken: {{ eq (index . 2) "setup" }}
enableServiceLinks: false
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key, $value := pick (index . 1) "nodeSelector" "tolerations" "affinity" "priorityClassName" "runtimeClassName" "initContainers" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Arguments: the root context, the component's values, its name, and the default topology keys. */ -}}
{{- define "raftos.spread" -}}
{{- $constraints := list }}
{{- range index . 3 }}{{ $constraints = append $constraints (dict "maxSkew" 1 "topologyKey" . "whenUnsatisfiable" "ScheduleAnyway") }}{{ end }}
{{- $constraints = (index . 1).topologySpreadConstraints | default $constraints | deepCopy }}
{{- $selector := dict "matchLabels" (include "raftos.labels" (list (index . 0) (index . 2)) | fromYaml) }}
{{- range $constraints }}{{ $_ := set . "labelSelector" (.labelSelector | default $selector) }}{{ end -}}
topologySpreadConstraints: {{ toJson $constraints }}
{{- end }}

{{- /* Arguments: the name of a template with defaults, and a map of overrides in which null removes a key. */ -}}
{{- define "raftos.override" -}}
{{- $result := include (index . 0) dict | fromYaml }}
{{- range $key, $value := index . 1 }}
{{- $_ := set $result $key $value }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $result $key }}
{{- end }}
{{- end }}
{{- toYaml $result }}
{{- end }}

{{- /* Arguments: the root context and a component's overrides. */ -}}
{{- define "raftos.podSecurityContext" -}}
{{- $defaults := empty ((index . 0).Values.openshift).enabled | ternary "raftos.podSecurity" "raftos.podSecurityWithoutIds" }}
{{- include "raftos.override" (list $defaults (index . 1)) }}
{{- end }}

{{- define "raftos.podSecurityWithoutIds" -}}
runAsNonRoot: true
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "raftos.podSecurity" -}}
{{ include "raftos.podSecurityWithoutIds" . }}
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
{{- end }}

{{- define "raftos.security" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "raftos.agentPodSecurity" -}}
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "raftos.agentSecurity" -}}
runAsUser: 0
runAsGroup: 0
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
  add: [CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID, SETUID]
{{- end }}

{{- /* The resources in a component's values, or small requests: a ResourceQuota rejects pods without any. */ -}}
{{- define "raftos.resources" -}}
{{- .resources | default (dict "requests" (dict "cpu" "100m" "memory" "128Mi")) | toJson }}
{{- end }}

{{- define "raftos.agentResources" -}}
requests: {cpu: 100m, memory: 1Gi}
{{- end }}

{{- /* The values of each enabled component, by its name. */ -}}
{{- define "raftos.components" -}}
{{- $components := dict "member" (omit .Values "global") }}
{{- if .Values.agents }}{{ $_ := set $components "agent" (.Values.agent | default dict) }}{{ end }}
{{- if (.Values.backup).enabled }}{{ $_ := set $components "backup" .Values.backup }}{{ end }}
{{- if (.Values.gateway).enabled }}{{ $_ := set $components "gateway" .Values.gateway }}{{ end }}
{{- toYaml $components }}
{{- end }}
