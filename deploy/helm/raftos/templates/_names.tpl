{{- /* Labels of one component: `include "raftos.labels" (list . "member")`. */ -}}
{{- define "raftos.labels" -}}
app.kubernetes.io/name: raftos
app.kubernetes.io/instance: {{ (index . 0).Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- /* At most three seeds, so that scaling further does not restart the pods. */ -}}
{{- define "raftos.seeds" -}}
{{- $seeds := list }}
{{- range $number := until (int (max 1 (min 3 .Values.replicas))) }}
{{- $seeds = append $seeds (printf "%s-%d.$(RAFTOS_SERVICE)" $.Release.Name $number) }}
{{- end }}
{{- join "," $seeds }}
{{- end }}

{{- /* The port of the etcd API; empty if it is disabled. */ -}}
{{- define "raftos.etcdPort" -}}
{{- if (.Values.etcd).enabled }}{{ .Values.etcd.port | default 2379 }}{{ end }}
{{- end }}
