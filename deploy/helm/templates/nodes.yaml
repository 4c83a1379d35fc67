{{- include "stele.validate" . }}
{{- $name := include "stele.fullname" . }}
{{- /*
Chart 0.1.0 did not declare replicas. If an upgrade added the field, a rollback would remove it, and
Kubernetes would reset it to 1. So a StatefulSet that lacks the annotation stays without the field,
and the controller scales it.
*/}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $declared := or (not $live) (dig "metadata" "annotations" "stele/replicas" "" $live) (not (dig "spec" "replicas" 0 $live)) }}
{{- $annotations := dict "stele/revision" (include "stele.revision" .) }}
{{- if $declared }}
{{- $_ := set $annotations "stele/replicas" "declared" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "stele.metadata" (dict "root" . "component" "node" "annotations" $annotations) | nindent 2 }}
spec:
  {{- if $declared }}
  replicas: {{ int .Values.nodes }}
  {{- end }}
  serviceName: {{ $name }}-nodes
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "stele.nodeSelector" . | nindent 6 }}
  template: {{- include "stele.nodePod" . | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "stele.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with include "stele.storageClass" . }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote .Values.storage.size }}}}
{{- if .Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "stele.metadata" (dict "root" . "component" "node") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "stele.nodeSelector" . | nindent 6 }}
{{- end }}
