{{- $v := .Values }}
{{- $name := include "stele.fullname" . }}
{{- if $v.serviceAccount.create }}
{{- range $suffix, $component := dict "-members" "controller" "-node" "node" }}
{{- $own := ternary (get ($v.restore.serviceAccount | default dict) "annotations") dict (eq $component "controller") }}
{{- $annotations := merge (dict) ($own | default dict) ($v.serviceAccount.annotations | default dict) }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "stele.metadata" (dict "root" $ "component" $component "suffix" $suffix "annotations" $annotations) | nindent 2 }}
{{- end }}
{{- end }}
{{- if $v.rbac.create }}
{{- /* The previous number of nodes is unknown here. One change can remove up to 64 nodes. */}}
{{- $pods := list }}
{{- $claims := list }}
{{- range until (add $v.nodes 65 | int) }}
{{- $pods = append $pods (printf "%s-%d" $name .) }}
{{- $claims = append $claims (printf "data-%s-%d" $name .) }}
{{- end }}
{{- $tokens := list }}
{{- range concat (list "prometheus") (keys $v.tokens) (include "stele.formerTokens" . | fromJsonArray) | uniq | sortAlpha }}
{{- $tokens = append $tokens (printf "%s-token-%s" $name .) }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "stele.metadata" (dict "root" . "component" "controller" "suffix" "-members") | nindent 2 }}
rules:
  # Kubernetes cannot restrict create by name.
  - {apiGroups: [""], resources: [secrets, events], verbs: [create]}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-cluster, {{ $name }}-nodes, {{ quote $name }}]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ list .Release.Name $v.existingSecret $v.restore.identitySecret | compact | uniq | toJson }}
    verbs: [get]
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson $tokens }}, verbs: [get, update, delete]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get, patch]}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames: {{ toJson $claims }}
    verbs: [get, patch]
  # Only the claims of nodes that the values no longer include.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames: {{ slice $claims (int $v.nodes) | toJson }}
    verbs: [delete]
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ quote $name }}], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "stele.metadata" (dict "root" . "component" "node" "suffix" "-node") | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get]}
{{- range $suffix, $component := dict "members" "controller" "node" "node" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "stele.metadata" (dict "root" $ "component" $component "suffix" (print "-" $suffix)) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-{{ $suffix }}}
subjects:
  - kind: ServiceAccount
    name: {{ include "stele.serviceAccount" (list $ $suffix) | quote }}
    namespace: {{ quote $.Release.Namespace }}
{{- end }}
{{- if $v.rbac.clusterRole }}
{{- $zones := printf "stele:%s:%s:zones" .Release.Namespace $name | quote }}
{{- $metadata := include "stele.metadata" (dict "root" . "component" "controller") | fromYaml }}
{{- $metadata = omit $metadata "name" "namespace" | toYaml }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $zones }}
  {{- $metadata | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $zones }}
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $zones }}}
subjects:
  - kind: ServiceAccount
    name: {{ include "stele.serviceAccount" (list . "members") | quote }}
    namespace: {{ quote .Release.Namespace }}
{{- end }}
{{- end }}
