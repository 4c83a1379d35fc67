# The Service that applications connect to.
apiVersion: v1
kind: Service
metadata: {{- include "stele.metadata" (dict "root" . "component" "node" "annotations" .Values.service.annotations) | nindent 2 }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- include "stele.nodeSelector" . | nindent 4 }}
    {{- if .Values.restore.inPlace }}
    # No pod has this label. Until the restore has finished, nodes would accept revoked tokens and
    # serve erased documents.
    stele/closed-by: restore.inPlace
    {{- end }}
  ports:
    - {name: https, port: 8000, targetPort: https, appProtocol: https}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: {{ int .Values.redis.port }}, targetPort: redis, appProtocol: tls}
    {{- end }}
---
# Gives each node a DNS name, also while it is starting or handing over its data.
apiVersion: v1
kind: Service
metadata: {{- include "stele.metadata" (dict "root" . "component" "discovery" "suffix" "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "stele.nodeSelector" . | nindent 4 }}
  ports:
    - {name: https, port: 8000}
    - {name: rpc, port: 9000}
    - {name: ops, port: 10000}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: 11000}
    {{- end }}
