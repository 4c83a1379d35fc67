{{- $backup := .Values.backup }}
{{- $claim := ternary (printf "%s-backup" (include "stele.fullname" .)) "" (not (empty $backup.size)) }}
{{- if $claim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{- include "stele.metadata" (dict "root" . "component" "backup" "suffix" "-backup" "annotations" (dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false")) | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- $class := $backup.class }}
  {{- if and (not $class) .Values.storage.provisioner }}
  {{- $class = include "stele.storageClass" . }}
  {{- /* A claim's class is immutable, so an existing claim keeps it. */}}
  {{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim }}
  {{- $class = .spec.storageClassName }}
  {{- end }}
  {{- end }}
  {{- with $class }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources: {requests: {storage: {{ quote $backup.size }}}}
---
{{- $pod := include "stele.jobPod" (dict
  "root" . "component" "volume" "restartPolicy" "Never" "claim" $claim "bare" true
  "command" (list "test" "-w" "/backup")
) }}
# With WaitForFirstConsumer, the claim is bound only when a pod uses it, and `helm --wait` waits for
# that. A Job is immutable, so its name includes a hash of its content.
apiVersion: batch/v1
kind: Job
metadata: {{- include "stele.metadata" (dict "root" . "component" "volume" "suffix" (print "-volume-" (sha256sum $pod | trunc 8))) | nindent 2 }}
spec:
  backoffLimit: 3
  template: {{- $pod | nindent 4 }}
{{- end }}
{{- if or $claim $backup.url }}
{{- $account := $backup.serviceAccount | default dict }}
{{- if and (not $account.name) (ne (include "stele.backupAccount" .) (include "stele.serviceAccount" (list . "node"))) }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "stele.metadata" (dict "root" . "component" "backup" "suffix" "-backup" "annotations" $account.annotations) | nindent 2 }}
{{- end }}
{{- $restore := prepend (include "stele.restoreOptions" . | fromJsonArray) `stele restore "$STELE_HELM_BACKUP"` | join " " }}
{{- $verify := `stele backup verify "$STELE_HELM_BACKUP"` }}
{{- $commands := dict "backup" (print `stele backup "$STELE_HELM_BACKUP" && ` $verify) "restore" $restore "verify" $verify }}
{{- $env := dict "STELE_HELM_BACKUP" ($backup.url | default "/backup/stele") }}
{{- range $component, $command := $commands }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "stele.metadata" (dict "root" $ "component" $component "suffix" (print "-" $component)) | nindent 2 }}
spec:
  schedule: {{ quote $backup.schedule }}
  # Only the backup is scheduled. The others are templates for `kubectl create job --from`.
  suspend: {{ or (ne $component "backup") (not (empty $.Values.restore.inPlace)) }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      {{- /*
      A stuck backup would block all later ones. At a Job's deadline Kubernetes deletes the pod and
      its log, so the pod has an earlier deadline, after which it is kept. The margin covers the
      time to schedule and to stop the pod.
      */}}
      {{- $deadline := ternary (int ($backup.deadlineSeconds | default 82800)) 0 (eq $component "backup") }}
      {{- with $deadline }}
      activeDeadlineSeconds: {{ add . 120 (div . 100) }}
      {{- end }}
      template:
        {{- include "stele.jobPod" (dict
          "root" $ "component" $component "restartPolicy" "Never" "account" "backup"
          "deadline" $deadline
          "operator" true "backupKey" true
          "claim" $claim "s3" (not $claim) "receipts" (eq $component "restore")
          "env" $env
          "command" (list "sh" "-c" $command)
        ) | nindent 8 }}
{{- end }}
{{- $deployments := dict }}
{{- if include "stele.hasTools" . }}
{{- $_ := set $deployments "tools" (dict "command" (list "sh" "-c" "trap exit TERM; sleep infinity & wait")) }}
{{- end }}
{{- if include "stele.hasFollower" . }}
{{- $follow := print `exec stele backup "$STELE_HELM_BACKUP" --follow` (ternary "" " --take-over" (empty $backup.takeOver)) }}
{{- /* After the first update the pod stays ready, because the doctor and the alerts report a lag. */}}
{{- $probe := "test -f /tmp/updated || { python -m stele_chart.follower && touch /tmp/updated; }" }}
{{- $_ := set $deployments "follower" (dict
  "command" (list "sh" "-c" (print "rm -f /tmp/updated; touch /tmp/started; " $follow)) "grace" 60
  "release" (toJson (dict "name" (include "stele.fullname" .) "namespace" .Release.Namespace))
  "probe" (dict "periodSeconds" 5 "timeoutSeconds" 40 "exec" (dict "command" (list "sh" "-c" $probe)))
) }}
{{- end }}
{{- range $component, $pod := $deployments }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "stele.metadata" (dict "root" $ "component" $component "suffix" (print "-" $component)) | nindent 2 }}
spec:
  replicas: {{ ternary 0 1 (and (eq $component "follower") (not (empty $.Values.restore.inPlace))) }}
  # Never two followers at once.
  strategy: {type: Recreate}
  # The follower is ready only after its first update, which can take hours.
  progressDeadlineSeconds: 86400
  revisionHistoryLimit: 2
  selector:
    matchLabels:
      {{- include "stele.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  template:
    {{- include "stele.jobPod" (set (merge $pod (dict
      "component" $component "restartPolicy" "Always" "account" "backup" "lasting" true
      "operator" true "backupKey" true "claim" $claim "s3" (not $claim) "env" $env
    )) "root" $) | nindent 4 }}
{{- end }}
{{- end }}
