{{- /*
Pods and Jobs are immutable, and `kubectl apply` treats hooks as ordinary objects. So their names
include a hash of their content.
*/}}
{{- if .Values.config }}
{{- $pod := include "stele.jobPod" (dict
  "root" . "component" "check" "restartPolicy" "Never" "bare" true
  "env" (dict "CONFIG" .Values.config)
  "command" (list "sh" "-c" "cd /tmp && printenv CONFIG > config && stele config check config")
) }}
{{- $annotations := dict
  "helm.sh/hook" "pre-install,pre-upgrade"
  "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded"
  "helm.sh/hook-output-log-policy" "hook-failed"
}}
# Rejects an invalid config before anything else is changed.
apiVersion: batch/v1
kind: Job
metadata: {{- include "stele.metadata" (dict "root" . "component" "check" "suffix" (print "-check-" (sha256sum $pod | trunc 8)) "annotations" $annotations) | nindent 2 }}
spec:
  backoffLimit: 0
  template: {{- $pod | nindent 4 }}
{{- end }}
{{- $pod := include "stele.jobPod" (dict
  "root" . "component" "test" "restartPolicy" "Never" "operator" true
  "release" (include "stele.nodeRelease" .)
  "command" (list "python" "-m" "stele_chart.smoke")
) }}
{{- $annotations := merge (dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation") (.Values.jobs.podAnnotations | default dict) }}
---
apiVersion: v1
kind: Pod
metadata: {{- include "stele.metadata" (dict "root" . "component" "test" "suffix" (print "-test-" (sha256sum $pod | trunc 8)) "labels" .Values.jobs.podLabels "annotations" $annotations) | nindent 2 }}
spec: {{- (fromYaml $pod).spec | toYaml | nindent 2 }}
