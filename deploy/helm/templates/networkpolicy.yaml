{{- $policy := .Values.networkPolicy }}
{{- if $policy.enabled }}
{{- $own := dict "podSelector" (dict "matchLabels" (include "stele.selector" . | fromYaml)) }}
{{- $cluster := concat (list $own) ($policy.peers | default list) }}
{{- range $region, $settings := omit .Values.regions (.Values.region | default "a") }}
{{- $cluster = append $cluster (dict
  "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" $settings.namespace))
  "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "stele"))
) }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "stele.metadata" (dict "root" . "component" "node") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "stele.nodeSelector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ toJson $cluster }}
      ports: [{port: 8000}, {port: 9000}, {port: 10000}]
    - ports:
        - port: 8000
        {{- if .Values.redis.enabled }}
        - port: 11000
        {{- end }}
      {{- with $policy.clients }}
      from: {{ toJson . }}
      {{- end }}
    {{- with $policy.operators }}
    - from: {{ toJson . }}
      ports: [{port: 10000}]
    {{- end }}
{{- end }}
