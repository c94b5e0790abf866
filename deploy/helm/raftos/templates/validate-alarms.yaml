{{- /* Rejects a receiver of alarms that the members could not read or reach. */ -}}
{{- $egress := (.Values.networkPolicy).egress | default dict }}
{{- range $key, $secret := .Values.alarms }}
{{- if $secret }}
{{- /* Not in the schema, whose errors would quote a URL that was given by mistake. */}}
{{- if not (regexMatch "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$" $secret) }}
{{- fail (printf "alarms.%s must be the name of a Secret that has the URL under the key `url`" $key) }}
{{- end }}
{{- if and $egress.enabled (not $egress.alarmRules) }}
{{- fail (printf "networkPolicy.egress would block the receiver of alarms.%s; allow it in networkPolicy.egress.alarmRules, such as [{ports: [{port: 443}]}]" $key) }}
{{- end }}
{{- /* A running member would be replaced by one that cannot start. A parent chart may bring the Secret. */}}
{{- if and $.Chart.IsRoot (lookup "apps/v1" "StatefulSet" $.Release.Namespace (include "raftos.name" $)) }}
{{- if not (dig "data" "url" "" (lookup "v1" "Secret" $.Release.Namespace $secret)) }}
{{- fail (printf "alarms.%s names the Secret %s, which does not exist or has no key `url`; create it first" $key $secret) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
