{{- /* Rejects values that contradict each other or the installed release. values.schema.json checks each alone. */ -}}

{{- /* A Kubernetes quantity in bytes: the API server stores 1024Mi as 1Gi. */ -}}
{{- define "raftos.bytes" -}}
{{- $text := toString . }}
{{- $unit := regexFind "[kKMGTPE]i?$" $text }}
{{- $bytes := trimSuffix $unit $text | float64 }}
{{- range until (get (dict "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 "E" 6) (trunc 1 $unit | upper) | int) }}
{{- $bytes = mulf $bytes (hasSuffix "i" $unit | ternary 1024 1000) }}
{{- end }}
{{- ceil $bytes | int64 }}
{{- end }}

{{- /* Whether a selector has the members' labels. Arguments: the root context and the selector. */ -}}
{{- define "raftos.selectsMembers" -}}
{{- $labels := include "raftos.labels" (list (index . 0) "member") | fromYaml }}
{{- $selector := index . 1 | default dict }}
{{- if deepEqual $selector (merge $labels $selector) }}true{{ end }}
{{- end }}

{{- /* Kubernetes adds 11 characters to a StatefulSet's name in a label of its pods, which may have 63. */}}
{{- if gt (len (include "raftos.name" .)) 52 }}
{{- fail (printf "the name %s has more than 52 characters, so Kubernetes could create no member's pod; shorten the release's name, or set fullnameOverride" (include "raftos.name" .)) }}
{{- end }}

{{- $settings := include "raftos.memberSettings" . | fromYaml }}
{{- range .Values.extraEnv }}
{{- if hasKey $settings .name }}
{{- fail (printf "extraEnv sets %s, which service.hosts, ingress.hosts, certificate, etcd, dns, coldStorage or restoreFrom also sets; remove it from extraEnv" .name) }}
{{- end }}
{{- end }}
{{- range (.Values.agent).extraEnv }}
{{- if eq .name "RAFTOS_DRAIN_TIMEOUT_S" }}
{{- fail "agent.extraEnv sets RAFTOS_DRAIN_TIMEOUT_S; set agent.drainSeconds instead" }}
{{- end }}
{{- end }}

{{- $ownVolumes := dict "member" (list "data" "cold" "secret" "tmp") "agent" (list "data" "token" "tmp") "backup" (list "backup" "secret" "tmp") "gateway" (list "token" "tmp") }}
{{- range $component, $values := include "raftos.components" . | fromYaml }}
{{- $prefix := eq $component "member" | ternary "" (printf "%s." $component) }}
{{- $volumes := get $ownVolumes $component }}
{{- if ($values.certificate).names }}{{ $volumes = append $volumes "raftos-tls" }}{{ end }}
{{- $containers := list (eq $component "member" | ternary "raftos" $component) }}
{{- range $values.extraContainers }}
{{- if has .name $containers }}
{{- fail (printf "%sextraContainers: the name %q is taken; choose another" $prefix .name) }}
{{- end }}
{{- $containers = append $containers .name }}
{{- end }}
{{- $extra := list }}
{{- range $values.extraVolumes }}
{{- if has .name (concat $volumes $extra) }}
{{- fail (printf "%sextraVolumes: the name %q is taken; choose another" $prefix .name) }}
{{- end }}
{{- $extra = append $extra .name }}
{{- end }}
{{- range $values.extraVolumeMounts }}
{{- if not (has .name $extra) }}
{{- fail (printf "%sextraVolumeMounts: %sextraVolumes has no volume %q" $prefix $prefix .name) }}
{{- end }}
{{- end }}
{{- range $label, $_ := include "raftos.labels" (list $ $component) | fromYaml }}
{{- if hasKey ($values.podLabels | default dict) $label }}
{{- fail (printf "%spodLabels sets %s, which the chart's selectors use; remove it" $prefix $label) }}
{{- else if hasKey ($.Values.commonLabels | default dict) $label }}
{{- fail (printf "commonLabels sets %s, which the chart's selectors use; remove it" $label) }}
{{- end }}
{{- end }}
{{- $account := $values.serviceAccount | default dict }}
{{- if and (not (dig "create" true $account)) (or $account.annotations (not $account.name)) }}
{{- fail (printf "%sserviceAccount.create=false needs a name, and cannot have annotations" $prefix) }}
{{- end }}
{{- end }}

{{- range $key, $service := dict "service" .Values.service "dns.service" (.Values.dns).service "dns.fallbackService" (.Values.dns).fallbackService "gateway.service" (.Values.gateway).service }}
{{- $needs := dict "nodePort" "NodePort or LoadBalancer" "externalTrafficPolicy" "NodePort or LoadBalancer" "loadBalancerClass" "LoadBalancer" "loadBalancerSourceRanges" "LoadBalancer" }}
{{- range $field, $types := $needs }}
{{- if and (get ($service | default dict) $field) (not (contains ($service.type | default "ClusterIP") $types)) }}
{{- fail (printf "%s.%s needs %s.type %s" $key $field $key $types) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and (.Values.ingress).enabled (not .Values.ingress.hosts) }}
{{- fail "ingress.enabled needs ingress.hosts" }}
{{- end }}
{{- if and (.Values.networkPolicy).from (not (dig "enabled" true .Values.networkPolicy)) }}
{{- fail "networkPolicy.from has no effect with networkPolicy.enabled=false; remove one of them" }}
{{- end }}
{{- $egress := (.Values.networkPolicy).egress | default dict }}
{{- if and $egress.enabled (not (dig "enabled" true .Values.networkPolicy)) }}
{{- fail "networkPolicy.egress.enabled needs networkPolicy.enabled" }}
{{- else if and (or $egress.extraRules $egress.apiServer) (not $egress.enabled) }}
{{- fail "networkPolicy.egress.extraRules and apiServer need networkPolicy.egress.enabled" }}
{{- end }}
{{- if and (.Values.etcd).clientCertificates (not .Values.etcd.enabled) }}
{{- fail "etcd.clientCertificates needs etcd.enabled" }}
{{- end }}
{{- if and (.Values.dns).enabled (eq (include "raftos.etcdPort" .) "8600") }}
{{- fail "etcd.port is 8600, which dns.enabled uses; choose another port" }}
{{- end }}

{{- $certificate := .Values.certificate | default dict }}
{{- if ne (empty $certificate.names) (empty (or $certificate.secretName $certificate.issuerRef)) }}
{{- fail "set certificate.names together with certificate.secretName or certificate.issuerRef" }}
{{- end }}
{{- if and $certificate.commonName (not $certificate.issuerRef) }}
{{- fail "certificate.commonName needs certificate.issuerRef" }}
{{- end }}
{{- $internal := printf `^(localhost|%[1]s(-[0-9]+)?|(%[1]s|(%[1]s-[0-9]+\.)?%[1]s-members)(\.%[2]s(\.svc(\..+)?)?)?)$` (include "raftos.name" .) .Release.Namespace }}
{{- range $certificate.names }}
{{- if or (regexMatch $internal .) (has . (($.Values.service).hosts | default list)) }}
{{- fail (printf "certificate.names has %s, a name of the release or of service.hosts, where clients expect the cluster's own certificate; choose another DNS name" .) }}
{{- end }}
{{- end }}

{{- $restore := .Values.restoreFrom | default dict }}
{{- if and (or $restore.id $restore.paused $restore.plaintext $restore.secretName) (not $restore.target) }}
{{- fail "restoreFrom.id, restoreFrom.paused, restoreFrom.plaintext and restoreFrom.secretName need restoreFrom.target" }}
{{- end }}
{{- if hasPrefix "/" ($restore.target | default "") }}
{{- $isMounted := false }}
{{- range .Values.extraVolumeMounts }}
{{- $isMounted = or $isMounted (hasPrefix (printf "%s/" (clean .mountPath)) (printf "%s/" $restore.target)) }}
{{- end }}
{{- if not $isMounted }}
{{- fail "restoreFrom.target is a path, but no entry of extraVolumeMounts contains it" }}
{{- end }}
{{- end }}

{{- range $label, $_ := (.Values.prometheusRule).alertLabels }}
{{- if not $.Values.prometheusRule.releaseOnly }}
{{- fail "prometheusRule.alertLabels needs prometheusRule.releaseOnly, or the alerts of other clusters would get these labels too" }}
{{- else if has $label (list "alertname" "alertstate" "instance" "job" "link" "namespace" "node" "service_name" "severity" "trigger") }}
{{- fail (printf "prometheusRule.alertLabels sets %s, which the alerts already have; remove it" $label) }}
{{- end }}
{{- end }}
{{- if and (.Values.safeRollout).assumeRestart (not (include "raftos.isRolloutSafe" .)) }}
{{- fail "safeRollout.assumeRestart needs safeRollout.enabled=true" }}
{{- end }}

{{- /* An installed release must keep its name. Its headless Service remains while its StatefulSet is recreated. */}}
{{- $name := include "raftos.name" . }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $headless := lookup "v1" "Service" .Release.Namespace (printf "%s-members" $name) }}
{{- $isInstalled := or (include "raftos.selectsMembers" (list . (($live.spec).selector).matchLabels)) (include "raftos.selectsMembers" (list . ($headless.spec).selector)) }}
{{- $selector := ((lookup "v1" "Service" .Release.Namespace $name).spec).selector }}
{{- if and (not $isInstalled) $selector (not (include "raftos.selectsMembers" (list . $selector))) }}
{{- fail (printf "the Service %s selects other pods, and this chart would take it over; set this chart's fullnameOverride to another name, such as %s-raftos" $name $name) }}
{{- end }}

{{- if and .Release.IsUpgrade (not $isInstalled) }}
{{- range (lookup "v1" "Service" .Release.Namespace "").items }}
{{- $annotations := .metadata.annotations | default dict }}
{{- $isOwn := and (eq (get $annotations "meta.helm.sh/release-name") $.Release.Name) (ne (get $annotations "helm.sh/resource-policy") "keep") }}
{{- $labels := .spec.selector | default dict }}
{{- $other := get $labels "app.kubernetes.io/instance" }}
{{- if and $isOwn (eq (get $labels "app.kubernetes.io/name") "raftos") (eq .metadata.name (printf "%s-members" $other)) }}
{{- fail (printf "this upgrade would replace the StatefulSet %s with %s, which does not have its data; set fullnameOverride=%s" $other $name $other) }}
{{- end }}
{{- end }}
{{- end }}

{{- with $live }}
{{- $remedy := "Kubernetes cannot change the claims of a StatefulSet; see docs/operations/kubernetes.md#grow-the-volumes" }}
{{- $claims := include "raftos.claims" $ | fromYaml }}
{{- if ne (len $claims) (len .spec.volumeClaimTemplates) }}
{{- fail (printf "coldStorage.enabled differs from the installed release. %s" (replace "grow-the-volumes" "add-cold-disks" $remedy)) }}
{{- end }}
{{- range .spec.volumeClaimTemplates }}
{{- $wanted := get $claims .metadata.name }}
{{- if ne ($wanted.class | default "") (.spec.storageClassName | default "") }}
{{- fail (printf "%s.class differs from the installed release, and Kubernetes cannot change the class of a claim. If `kubectl get pvc` shows the claims %s-%s-N as Pending, run `helm uninstall`, delete those unbound claims, and install again. Bound claims hold the data: keep their class, or see docs/operations/kubernetes.md#restore-into-a-new-release" $wanted.key .metadata.name $name) }}
{{- else if ne (include "raftos.bytes" $wanted.size) (include "raftos.bytes" .spec.resources.requests.storage) }}
{{- fail (printf "%s.size differs from the installed %s. %s" $wanted.key .spec.resources.requests.storage $remedy) }}
{{- end }}
{{- end }}
{{- end }}
