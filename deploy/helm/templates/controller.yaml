{{- $v := .Values }}
{{- $release := set (include "stele.controllerRelease" . | fromJson) "revision" (include "stele.revision" .) }}
{{- $probe := dict "periodSeconds" 3 "timeoutSeconds" 5 "exec" (dict "command" (list "sh" "-c" "cat /tmp/status; test -f /tmp/ready")) }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "stele.metadata" (dict "root" . "component" "controller" "suffix" "-controller") | nindent 2 }}
spec:
  replicas: 1
  # Never two controllers at once.
  strategy: {type: Recreate}
  # The pod is ready only when rebalancing or a restore has finished, which can take hours.
  progressDeadlineSeconds: 86400
  revisionHistoryLimit: 2
  selector:
    matchLabels:
      {{- include "stele.selector" . | nindent 6 }}
      app.kubernetes.io/component: controller
  template:
    {{- include "stele.jobPod" (dict
      "root" . "component" "controller" "restartPolicy" "Always" "account" "members"
      "command" (list "python" "-m" "stele_chart.controller")
      "release" (toJson $release) "probe" $probe "receipts" $v.restore.from
      "s3" (hasPrefix "s3://" ($v.restore.from | default "")) "claim" $v.restore.existingClaim
    ) | nindent 4 }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "stele.metadata" (dict "root" . "component" "controller" "suffix" "-scripts") | nindent 2 }}
data: {{- (.Files.Glob "stele_chart/*.py").AsConfig | nindent 2 }}
  # Nodes on empty volumes know of no follower, but must wait for it too. This is not in the nodes'
  # template, where a change would restart them.
  has_follower: {{ ternary "yes" "" (and (not (empty (include "stele.hasFollower" .))) (empty $v.restore.inPlace)) | quote }}
