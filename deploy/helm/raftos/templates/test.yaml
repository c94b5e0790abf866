{{- /* The pod of a Job, because `helm test --logs` reads only pods. */ -}}
{{- if (.Values.test).enabled }}
{{- $values := include "raftos.setupValues" . | fromYaml }}
{{- $pod := (include "raftos.jobSpec" (dict "root" . "values" $values "args" (list "test")) | fromYaml).template }}
{{- $_ := set $pod.spec "automountServiceAccountToken" false }}
{{- $_ := merge $pod.metadata (dict "name" (printf "%s-test" (include "raftos.name" .)) "annotations" (dict "helm.sh/hook" "test")) }}
apiVersion: v1
kind: Pod
{{ toYaml $pod }}
{{- end }}
