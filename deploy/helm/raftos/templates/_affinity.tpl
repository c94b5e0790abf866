{{- /* The anti-affinity term that keeps members on separate nodes. */ -}}
{{- define "raftos.separation" -}}
topologyKey: kubernetes.io/hostname
labelSelector:
  matchLabels:
    {{- include "raftos.labels" (list . "member") | nindent 4 }}
{{- end }}

{{- /*
Not empty if that term is required. A volume can bind a member to its node, so an upgrade introduces the
requirement only if every member already has a node of its own.
*/ -}}
{{- define "raftos.requiresSeparation" -}}
{{- if .Values.shareMachines }}
{{- else if .Release.IsUpgrade }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "raftos.name" .) }}
{{- $terms := dig "spec" "template" "spec" "affinity" "podAntiAffinity" "requiredDuringSchedulingIgnoredDuringExecution" list $live }}
{{- $nodes := list }}
{{- range until (int .Values.replicas) }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" (include "raftos.name" $) .) }}
{{- $nodes = append $nodes (dig "spec" "nodeName" "" $pod) }}
{{- end }}
{{- $separate := and $nodes (eq (len $nodes) (compact $nodes | uniq | len)) }}
{{- if or $separate (has (include "raftos.separation" . | fromYaml) $terms) }}true{{ end }}
{{- else }}true{{ end }}
{{- end }}

{{- /* The members' affinity: the value `affinity` plus that term. */ -}}
{{- define "raftos.affinity" -}}
{{- $affinity := .Values.affinity | default dict | deepCopy }}
{{- $anti := $affinity.podAntiAffinity | default dict }}
{{- $term := include "raftos.separation" . | fromYaml }}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- /* Anti-affinity is symmetric: a term that matched the Jobs could leave them no node. */}}
{{- range get $anti $key | default list }}
{{- if kindIs "map" .labelSelector }}
{{- $noJobs := dict "key" "app.kubernetes.io/component" "operator" "NotIn" "values" (list "setup") }}
{{- $_ := set .labelSelector "matchExpressions" (append (.labelSelector.matchExpressions | default list) $noJobs) }}
{{- end }}
{{- end }}
{{- if not (include "raftos.requiresSeparation" .) }}
{{- $key = "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- $term = dict "weight" 100 "podAffinityTerm" $term }}
{{- end }}
{{- $_ := set $anti $key (append (get $anti $key | default list) $term) }}
{{- set $affinity "podAntiAffinity" $anti | toYaml }}
{{- end }}
