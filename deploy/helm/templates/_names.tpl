{{- /*
The prefix of all names. It is the release's name, as in chart 0.1.0, because volume claims are found
by name. A subchart appends its own name, unless chart 0.1.0 has installed it. The result is a valid
Service name, and leaves room for suffixes within the 52 characters of a CronJob's name.
*/}}
{{- define "stele.fullname" -}}
{{- $name := .Release.Name }}
{{- if .Values.fullnameOverride }}
{{- $name = .Values.fullnameOverride }}
{{- else if .Values.nameOverride }}
{{- $name = printf "%s-%s" $name .Values.nameOverride }}
{{- else if contains "/charts/" .Template.BasePath }}
{{- if not (dig "data" "ca.key" "" (lookup "v1" "Secret" .Release.Namespace $name)) }}
{{- $name = printf "%s-%s" $name .Chart.Name }}
{{- end }}
{{- end }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) }}
{{- $stem := regexReplaceAll "[^a-z0-9]+" (lower $name) "-" }}
{{- $stem = ternary $stem (print "stele-" $stem) (regexMatch "^[a-z]" $stem) }}
{{- $name = printf "%s-%s" (trunc 33 $stem | trimSuffix "-") (sha256sum $name | trunc 6) }}
{{- end }}
{{- $name }}
{{- end }}

{{- /* The Secret with ca.key and backup.key. A release of chart 0.1.0 keeps its Secret's name. */}}
{{- define "stele.identitySecret" -}}
{{- $name := include "stele.fullname" . }}
{{- $isLegacy := dig "data" "ca.key" "" (lookup "v1" "Secret" .Release.Namespace $name) }}
{{- if .Values.existingSecret }}
{{- .Values.existingSecret }}
{{- else if and $isLegacy (ne $name (.Values.restore.identitySecret | default "")) }}
{{- $name }}
{{- else }}
{{- $name }}-cluster
{{- end }}
{{- end }}

{{- /* Selects all pods of the cluster. Selectors are immutable, so these must never change. */}}
{{- define "stele.selector" -}}
app.kubernetes.io/name: stele
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- if ne (include "stele.fullname" .) .Release.Name }}
stele/cluster: {{ include "stele.fullname" . | quote }}
{{- end }}
{{- end }}

{{- define "stele.nodeSelector" -}}
{{ include "stele.selector" . }}
app.kubernetes.io/component: node
{{- end }}

{{- /* An object's labels. Takes (list ROOT COMPONENT), optionally followed by more labels. */}}
{{- define "stele.labels" -}}
{{- $root := first . }}
{{- $labels := include "stele.selector" $root | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/component" (index . 1) }}
{{- $standard := dict
  "app.kubernetes.io/version" $root.Chart.AppVersion
  "app.kubernetes.io/managed-by" $root.Release.Service
  "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" | trunc 63)
}}
{{- range concat (slice . 2) (list $root.Values.commonLabels $standard) }}
{{- $labels = merge $labels (. | default dict) }}
{{- end }}
{{- toYaml $labels }}
{{- end }}

{{- /*
An object's metadata. Takes a dict with root and component, and optionally suffix, labels and
annotations.
*/}}
{{- define "stele.metadata" -}}
name: {{ print (include "stele.fullname" .root) (.suffix | default "") | quote }}
namespace: {{ .root.Release.Namespace | quote }}
labels: {{- include "stele.labels" (list .root .component .labels) | nindent 2 }}
{{- with merge (dict) (.annotations | default dict) (.root.Values.commonAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* The nodes' storage class. One that the chart creates is cluster-wide, so it names the namespace. */}}
{{- define "stele.storageClass" -}}
{{- if .Values.storage.provisioner }}
{{- printf "%s.%s" (include "stele.fullname" .) .Release.Namespace }}
{{- else }}
{{- .Values.storage.class | default "" }}
{{- end }}
{{- end }}

{{- /* The name of a service account. Takes (list ROOT SUFFIX). */}}
{{- define "stele.serviceAccount" -}}
{{- $root := first . }}
{{- if eq (last .) "backup" }}
{{- include "stele.backupAccount" $root }}
{{- else if $root.Values.serviceAccount.create }}
{{- printf "%s-%s" (include "stele.fullname" $root) (last .) }}
{{- else }}
{{- required "serviceAccount.create=false needs serviceAccount.name" $root.Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{- /* The service account of backup and restore jobs. The nodes must not get its role. */}}
{{- define "stele.backupAccount" -}}
{{- $v := .Values }}
{{- $own := $v.backup.serviceAccount | default dict }}
{{- if $own.name }}
{{- $own.name }}
{{- else if or $own.create $own.annotations $v.serviceAccount.create }}
{{- include "stele.fullname" . }}-backup
{{- else }}
{{- include "stele.serviceAccount" (list . "node") }}
{{- end }}
{{- end }}

{{- define "stele.image" -}}
{{- with .Values.image }}
{{- if not .repository }}
{{- if or .tag .digest }}{{ fail "image.tag and image.digest need image.repository" }}{{ end }}
{{- .name }}
{{- else if .digest }}
{{- printf "%s@%s" .repository .digest }}
{{- else }}
{{- printf "%s:%s" .repository (.tag | default $.Chart.AppVersion | toString) }}
{{- end }}
{{- end }}
{{- end }}
