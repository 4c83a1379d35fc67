{{- $name := include "stele.fullname" . }}
{{- if .Values.serviceMonitor.enabled }}
{{- /* The releases of one cluster share a label, which names the release of its first region. An added region does not change it. */}}
{{- $founders := dict }}
{{- range $region, $settings := .Values.regions }}
{{- if not $settings.added }}
{{- $_ := set $founders $region $settings }}
{{- end }}
{{- end }}
{{- $first := dict }}
{{- with $founders | default .Values.regions }}
{{- $first = get . (keys . | sortAlpha | first) }}
{{- end }}
{{- $cluster := printf "%s/%s" ($first.namespace | default .Release.Namespace) ($first.name | default $name) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "stele.metadata" (dict "root" . "component" "monitoring" "labels" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "stele.selector" . | nindent 6 }}
  endpoints:
    - port: ops
      scheme: https
      authorization:
        credentials: {name: {{ $name }}-token-prometheus, key: token}
      tlsConfig:
        ca: {secret: {name: {{ $name }}-token-prometheus, key: ca.crt}}
        serverName: {{ quote $name }}
      # The labels that the alert rules and the dashboard expect.
      relabelings:
        - {action: replace, targetLabel: job, replacement: stele}
        - {action: replace, targetLabel: stele_cluster, replacement: {{ quote $cluster }}}
        - {action: replace, targetLabel: node_region, replacement: {{ .Values.region | default "a" | quote }}}
        - action: replace
          targetLabel: node
          sourceLabels: [__meta_kubernetes_pod_name]
          regex: ".*-([0-9]+)"
          replacement: {{ printf "%s-${1}" (.Values.region | default $name) | quote }}
    - port: metrics
      relabelings:
        - {action: replace, targetLabel: job, replacement: stele-controller}
        - {action: replace, targetLabel: stele_cluster, replacement: {{ quote $cluster }}}
---
apiVersion: v1
kind: Service
metadata: {{- include "stele.metadata" (dict "root" . "component" "controller" "suffix" "-controller") | nindent 2 }}
spec:
  clusterIP: None
  # The controller's metrics matter most while it is not ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "stele.selector" . | nindent 4 }}
    app.kubernetes.io/component: controller
  ports:
    - {name: metrics, port: 8080}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "stele.metadata" (dict "root" . "component" "monitoring" "labels" .Values.prometheusRule.labels) | nindent 2 }}
{{- $rules := .Files.Get "prometheus-rules.yml" | fromYaml }}
{{- $advice := .Files.Get "prometheus-advice.yml" | fromYaml }}
{{- range $rules.groups }}
{{- range $rule := .rules }}
{{- with get $advice ($rule.alert | default "") }}
{{- $_ := set $rule.annotations "do" . }}
{{- end }}
{{- end }}
{{- end }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
