{{- /* Rejects a `restoreFrom` that the members would ignore, and a copy that could pass for the original. */ -}}
{{- $name := include "raftos.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $source := include "raftos.restoreSource" . }}
{{- if (.Values.restoreFrom).target }}

{{- /* The value that the release already has is harmless. Up to chart 0.11.0, only its pods record it. */}}
{{- $installed := "" }}
{{- if .Release.IsUpgrade }}
{{- $headless := lookup "v1" "Service" $namespace (printf "%s-members" $name) }}
{{- $live := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $pod := ($live.spec).template | default (lookup "v1" "Pod" $namespace (printf "%s-0" $name)) }}
{{- $variables := dict }}
{{- range ($pod.spec).containers }}
{{- range .env }}{{ $_ := set $variables .name .value }}{{ end }}
{{- end }}
{{- $ofPods := list $variables.RAFTOS_RESTORE_FROM $variables.RAFTOS_RESTORE_ID | compact | join " " }}
{{- $installed = dig "metadata" "annotations" "raftos/restored-from" $ofPods $headless }}
{{- end }}
{{- if ne $source $installed }}

{{- $claims := list }}
{{- range until (max 3 .Values.replicas | int) }}
{{- with lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name .) }}{{ $claims = append $claims .metadata.name }}{{ end }}
{{- end }}
{{- with $claims }}
{{- fail (printf "restoreFrom would be ignored, because the members would start from the claims %s. To keep their data, set restoreFrom=null. To restore, install in an empty namespace; or, if you no longer need their data, uninstall the release and delete those claims first" (join ", " .)) }}
{{- end }}

{{- /* Every namespace has this account, unless `lookup` sees nothing. A parent chart may bring the Secrets. */}}
{{- if and .Chart.IsRoot (lookup "v1" "ServiceAccount" $namespace "default") }}
{{- range $key, $secret := dict "existingSecret" .Values.existingSecret "restoreFrom.secretName" .Values.restoreFrom.secretName }}
{{- if and $secret (not (lookup "v1" "Secret" $namespace $secret)) }}
{{- fail (printf "%s names the Secret %s, which does not exist; create it from your copy before you restore" $key $secret) }}
{{- end }}
{{- end }}
{{- end }}

{{- range $other := (lookup "apps/v1" "StatefulSet" $namespace "").items }}
{{- $isRunningCluster := and $other.spec.replicas (ne $other.metadata.name $name) (eq (dig "spec" "selector" "matchLabels" "app.kubernetes.io/name" "" $other) "raftos") }}
{{- range $other.spec.template.spec.volumes }}
{{- if and $isRunningCluster (eq .name "secret") (eq (dig "secret" "secretName" "" .) (include "raftos.secretName" $)) }}
{{- fail (printf "the running cluster %s has the Secret %s too, so its clients would accept this copy. For a drill, remove existingSecret; for a replacement, stop that cluster first" $other.metadata.name .secret.secretName) }}
{{- end }}
{{- end }}
{{- end }}

{{- $isDrill := and (include "raftos.isRestorePaused" .) (not .Values.existingSecret) }}
{{- if and .Release.IsInstall $isDrill (.Values.backup).enabled (eq (trimSuffix "/" (.Values.backup.target | default "")) (trimSuffix "/" .Values.restoreFrom.target)) }}
{{- fail "this drill would add its own backups to restoreFrom.target, beside the original's; set backup.enabled=false. For a replacement, set existingSecret, or restoreFrom.paused=false if the secret is lost" }}
{{- end }}
{{- end }}
{{- end }}
