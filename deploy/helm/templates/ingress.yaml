{{- with .Values.ingress }}
{{- if .host }}
{{- /*
By default, nginx would repeat a PUT or DELETE that a node has received, and the repeat would get 412
or 404. It would reject bodies over 1 MiB, and buffer large ones on a disk that no erasure reaches.
These are not defaults in values.yaml, because `--reuse-values` would drop them.
*/}}
{{- $nginx := dict
  "nginx.ingress.kubernetes.io/proxy-next-upstream" "off"
  "nginx.ingress.kubernetes.io/proxy-body-size" "6m"
  "nginx.ingress.kubernetes.io/proxy-request-buffering" "off"
  "nginx.ingress.kubernetes.io/proxy-buffering" "off"
}}
{{- $annotations := merge (dict) (.annotations | default dict) ($.Values.commonAnnotations | default dict) $nginx }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "stele.metadata" (dict "root" $ "component" "node" "annotations" $annotations) | nindent 2 }}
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
