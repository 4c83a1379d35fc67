{{- include "stele.defaults" . }}
{{- with .Values.ingress }}
{{- if .host }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "stele.metadata" (dict "root" $ "component" "node" "annotations" .annotations) | nindent 2 }}
spec:
  {{- with .class }}
  ingressClassName: {{ quote . }}
  {{- end }}
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ include "stele.fullname" $ | quote }}, port: {name: https}}}
  {{- with .tlsSecret }}
  tls:
    - {hosts: [{{ quote $.Values.ingress.host }}], secretName: {{ quote . }}}
  {{- end }}
{{- end }}
{{- end }}
