{{- with .Values.storage.provisioner }}
{{- if $.Values.storage.class }}
{{- fail "storage.class and storage.provisioner are both set. Set only one of them." }}
{{- end }}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ include "stele.storageClass" $ | quote }}
  {{- omit (include "stele.metadata" (dict "root" $ "component" "node") | fromYaml) "name" "namespace" | toYaml | nindent 2 }}
provisioner: {{ quote . }}
{{- with $.Values.storage.parameters }}
parameters: {{- toYaml . | nindent 2 }}
{{- end }}
# Without discard, erased content stays in the volume's free blocks.
mountOptions: [discard]
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
{{- end }}
