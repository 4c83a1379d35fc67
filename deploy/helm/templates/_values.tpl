{{- /* Rejects combinations of values that the schema cannot express. */}}
{{- define "stele.validate" -}}
{{- $v := .Values }}
{{- if or $v.regions $v.region }}
{{- $region := $v.region | default "a" }}
{{- $own := get $v.regions $region }}
{{- if not $own }}
{{- fail (printf "region is %q, but must be one of the keys of regions; a release that was installed without region keeps it empty, and is listed as a" ($v.region | default "")) }}
{{- end }}
{{- if or (ne $own.namespace .Release.Namespace) (ne ($own.name | default (include "stele.fullname" .)) (include "stele.fullname" .)) }}
{{- fail (printf "regions.%s describes another release than %s in the namespace %s; correct its namespace or name" $region (include "stele.fullname" .) .Release.Namespace) }}
{{- end }}
{{- if and $v.region (not $v.existingSecret) }}
{{- fail "region needs existingSecret, because all regions must share one identity; a release that was installed without region keeps it empty, and is listed as a in regions" }}
{{- end }}
{{- if not $v.region }}
{{- range $name, $settings := $v.regions }}
{{- if eq (eq $name "a") ($settings.added | default false) }}
{{- fail (printf "region is empty, so the cluster was created with region a alone; set region, or set regions.%s.added=%t" $name (ne $name "a")) }}
{{- end }}
{{- if and (lt $name "a") (not $v.existingSecret) }}
{{- fail (printf "regions.%s sorts before a, so it would generate the next CA, which a release without existingSecret cannot receive; start its name with a letter" $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $own.added $v.restore.from }}
{{- fail (printf "regions.%s is added, so it gets its data from the other regions; remove restore.from" $region) }}
{{- end }}
{{- end }}
{{- if and $v.existingSecret $v.restore.identitySecret }}
{{- fail "existingSecret and restore.identitySecret both name the cluster's identity; set only one" }}
{{- end }}
{{- if and $v.restore.from (not (or $v.existingSecret $v.restore.identitySecret)) }}
{{- fail "restore.from needs restore.identitySecret, a copy of the Secret of the cluster that was backed up" }}
{{- end }}
{{- if and $v.backup.url (eq (trimSuffix "/" ($v.backup.url | default "")) (trimSuffix "/" ($v.restore.from | default ""))) }}
{{- fail "backup.url equals restore.from, so this release would write into another cluster's backup; choose another prefix" }}
{{- end }}
{{- $hasBackup := or $v.backup.url $v.backup.size }}
{{- if not (or $hasBackup $v.backup.none) }}
{{- fail "this release has no backup; set backup.url or backup.size, or set backup.none=true if its documents may be lost" }}
{{- end }}
{{- if and $hasBackup $v.backup.none }}
{{- fail "backup.none is set, but the backup has a location; remove one of them" }}
{{- end }}
{{- $account := $v.backup.serviceAccount | default dict }}
{{- if and $v.backup.url (not (or $v.s3.existingSecret $v.serviceAccount.create $account.name $account.create $account.annotations)) }}
{{- fail "the backup would use the role of serviceAccount.name, so every node could delete it; set backup.serviceAccount or s3.existingSecret" }}
{{- end }}
{{- if and $v.restore.inPlace (not $hasBackup) }}
{{- fail "restore.inPlace restores this release's own backup, but there is none; set backup.url or backup.size" }}
{{- end }}
{{- if and $v.restore.receiptsSecret (not (or $hasBackup $v.restore.from)) }}
{{- fail "restore.receiptsSecret is set, but there is no backup to restore; set restore.from, backup.url or backup.size" }}
{{- end }}
{{- with $v.rotation }}
{{- if or (gt (int .finish) (int .start)) (gt (int .force) (int .start)) }}
{{- fail (printf "rotation.finish and rotation.force cannot exceed rotation.start, which is %d; start the rotation first" (int .start)) }}
{{- end }}
{{- if gt (sub .start .finish) 1 }}
{{- fail (printf "rotation.start is %d, but rotation.finish is %d; finish each rotation before you start the next" (int .start) (int .finish)) }}
{{- end }}
{{- end }}
{{- if and $v.backup.url $v.backup.size }}
{{- fail "backup.url and backup.size name two backup targets; set only one" }}
{{- end }}
{{- range $name, $token := $v.tokens }}
{{- if and $token $token.tenant (has "operate" $token.allow) }}
{{- fail (printf "tokens.%s has a tenant and the scope operate, which gives access to all tenants; remove one of them" $name) }}
{{- end }}
{{- end }}
{{- if and $v.auth.jwks.secret $v.auth.jwks.configMap }}
{{- fail "auth.jwks names both a secret and a configMap; set only one" }}
{{- end }}
{{- end }}

{{- /* STELE_RELEASE for a node's pod (see stele_chart/release.py). */}}
{{- define "stele.nodeRelease" -}}
{{- $settings := dict }}
{{- if .Values.redis.enabled }}
{{- $_ := set $settings "redis" (dict "enabled" true "port_offset" 3000) }}
{{- end }}
{{- if .Values.tls.existingSecret }}
{{- $_ := set $settings "tls" (dict "certificate" "/tls/tls.crt" "key" "/tls/tls.key") }}
{{- end }}
{{- if or .Values.auth.jwks.secret .Values.auth.jwks.configMap }}
{{- $_ := set $settings "auth" (dict "jwks" (printf "/jwks/%s" .Values.auth.jwks.key)) }}
{{- end }}
{{- if (.Values.nodeKeys).secret }}
{{- $_ := set $settings "storage" (dict "node_keys" (printf "/node-keys/%s" (.Values.nodeKeys.key | default "node-keys"))) }}
{{- end }}
{{- /* The controller raises the replication factor. Restarting nodes with one copy would fail requests. */}}
{{- $config := regexReplaceAll `(?m)^[ \t]*(replication\.)?copies[ \t]*=[ \t]*[0-9]+[ \t]*(#.*)?\r?$` (.Values.config | default "") "" }}
{{- dict "name" (include "stele.fullname" .) "namespace" .Release.Namespace "config" $config "settings" $settings | toJson }}
{{- end }}

{{- /*
The options of `stele restore`. They are part of the revision, so restore.inPlace starts a new
controller, which is ready only when the empty cluster has all its members and copies again.
*/}}
{{- define "stele.restoreOptions" -}}
{{- $options := list }}
{{- if .Values.restore.inPlace }}
{{- /* Clients may have written to the empty nodes, which then count as a cluster in use. */}}
{{- $options = append $options "--configure" }}
{{- end }}
{{- if .Values.restore.receiptsSecret }}
{{- /* This directory has the Secret's files without the kubelet's hidden entries. */}}
{{- $options = append $options "--replay=/receipts/..data" }}
{{- end }}
{{- toJson $options }}
{{- end }}

{{- /* STELE_RELEASE for the controller, without the revision. */}}
{{- define "stele.controllerRelease" -}}
{{- $v := .Values }}
{{- $name := include "stele.fullname" . }}
{{- $service := printf "%s.%s.svc" $name .Release.Namespace }}
{{- $names := list $name (printf "%s.%s" $name .Release.Namespace) $service (printf "%s.%s" $service $v.clusterDomain) }}
{{- $regions := dict }}
{{- $added := list }}
{{- range $region, $settings := $v.regions }}
{{- if $settings.added }}
{{- $added = append $added $region }}
{{- end }}
{{- $prefix := $settings.name | default $name }}
{{- $_ := set $regions $region ($settings.host | default (printf "%s-{n}.%s-nodes.%s.svc" $prefix $prefix $settings.namespace)) }}
{{- end }}
{{- $tokens := include "stele.tokens" . | fromJson }}
{{- include "stele.nodeRelease" . | fromJson | merge (dict
  "instance" .Release.Name
  "config" $v.config
  "nodes" (int $v.nodes)
  "region" ($v.region | default "")
  "regions" $regions
  "added_regions" $added
  "names" (concat $names $v.names (compact (list $v.ingress.host)) | uniq)
  "tokens" $tokens
  "former_tokens" (include "stele.formerTokens" . | fromJsonArray)
  "existing_secret" ($v.existingSecret | default "")
  "identity_secret" ($v.restore.identitySecret | default "")
  "restore_from" ($v.restore.from | default "")
  "restore_options" (include "stele.restoreOptions" . | fromJsonArray)
  "needs_backup" (ternary true (ternary false nil (empty $v.regions)) (empty $v.backup.none))
  "finalize_format" (int $v.upgrade.finalizeFormat)
  "rotation_start" (int ($v.rotation).start)
  "rotation_finish" (int ($v.rotation).finish)
  "rotation_force" (int ($v.rotation).force)
) | toJson }}
{{- end }}

{{- /* A hash of everything that the controller applies or waits for. */}}
{{- define "stele.revision" -}}
{{- print (include "stele.controllerRelease" .) (include "stele.nodePod" .) | sha256sum | trunc 12 }}
{{- end }}

{{- define "stele.tokens" -}}
{{- $tokens := deepCopy .Values.tokens }}
{{- if .Values.serviceMonitor.enabled }}
{{- $_ := set $tokens "prometheus" (dict "allow" (list "metrics")) }}
{{- end }}
{{- toJson $tokens }}
{{- end }}

{{- /*
The applications that have a token Secret but are no longer in the values. `helm template` finds
none; the controller then relies on its own record of the tokens that it has issued.
*/}}
{{- define "stele.formerTokens" -}}
{{- $prefix := printf "%s-token-" (include "stele.fullname" .) }}
{{- $tokens := include "stele.tokens" . | fromJson }}
{{- $former := list }}
{{- range (lookup "v1" "Secret" .Release.Namespace "").items }}
{{- $application := trimPrefix $prefix .metadata.name }}
{{- $isOurs := eq (dig "labels" "app.kubernetes.io/instance" "" .metadata) $.Release.Name }}
{{- if and $isOurs (hasPrefix $prefix .metadata.name) (not (hasKey $tokens $application)) }}
{{- $former = append $former $application }}
{{- end }}
{{- end }}
{{- toJson $former }}
{{- end }}
