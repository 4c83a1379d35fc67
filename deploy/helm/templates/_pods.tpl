{{- /* The part of a pod's spec that all pods share. */}}
{{- define "stele.pod" -}}
{{- $context := .Values.podSecurityContext | default dict }}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" }}
{{- end -}}
securityContext: {{ toJson $context }}
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "stele.container" -}}
image: {{ include "stele.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson (.Values.securityContext | default dict) }}
{{- end }}

{{- /* An environment variable, escaped against $(NAME) expansion. Takes (list NAME VALUE). */}}
{{- define "stele.literalEnv" -}}
- name: {{ first . }}
  value: {{ last . | replace "$" "$$" | toJson }}
{{- end }}

{{- /* Makes `stele` suggest kubectl commands for this release, whatever the nodes' host names. */}}
{{- define "stele.helmReleaseEnv" -}}
- {name: XDG_STATE_HOME, value: /tmp}
- {name: STELE_HELM_RELEASE, value: "{{ .Release.Namespace }}/{{ include "stele.fullname" . }}"}
{{- end }}

{{- /* Renders the items of a list so that they continue the YAML list above them. */}}
{{- define "stele.items" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- /* Not empty if NAME-follower exists. */}}
{{- define "stele.hasFollower" -}}
{{- $backup := .Values.backup }}
{{- if and (or $backup.url $backup.size) (ne (toString $backup.follow) "false") }}true{{ end }}
{{- end }}

{{- /* Not empty if NAME-tools runs. `--reuse-values` leaves backup.tools unset, which means true. */}}
{{- define "stele.hasTools" -}}
{{- $backup := .Values.backup }}
{{- if and (or $backup.url $backup.size) (ne (toString $backup.tools) "false") }}true{{ end }}
{{- end }}

{{- define "stele.scriptsChecksum" -}}
{{- (.Files.Glob "stele_chart/*.py").AsConfig | sha256sum | trunc 12 }}
{{- end }}

{{- /*
The template of a pod that is not a node. Takes a dict with root, component, command and
restartPolicy, and optionally:

  release   JSON for STELE_RELEASE; also mounts the chart's scripts
  account   the suffix of its service account
  operator  whether it gets operator.stele
  backupKey whether it also gets backup.key, if the cluster has one
  s3        whether it gets the S3 settings
  claim     a volume claim to mount at /backup
  receipts  whether to mount restore.receiptsSecret, if it is set, at /receipts
  env       more variables, as a map
  probe     a readiness probe
  lasting   whether it outlives a change of the S3 key, and must restart to get the new one
  deadline  the seconds after which the pod fails
  grace     the seconds that the pod may take to stop
  bare      whether to omit the extra volumes and variables, which a hook cannot rely on
*/}}
{{- define "stele.jobPod" -}}
{{- $root := .root }}
{{- $v := $root.Values }}
{{- $name := include "stele.fullname" $root }}
{{- $receipts := and .receipts $v.restore.receiptsSecret }}
{{- $watchesKey := and .lasting .s3 $v.s3.existingSecret }}
{{- $isTest := eq .component "test" -}}
metadata:
  labels: {{- include "stele.labels" (list $root .component $v.jobs.podLabels) | nindent 4 }}
    {{- if and .claim .lasting }}
    stele/claim: {{ sha256sum .claim | trunc 12 | quote }}
    {{- end }}
  {{- with $v.jobs.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- include "stele.pod" $root | nindent 2 }}
  {{- with .account }}
  serviceAccountName: {{ include "stele.serviceAccount" (list $root .) | quote }}
  {{- end }}
  automountServiceAccountToken: {{ eq .component "controller" }}
  restartPolicy: {{ .restartPolicy }}
  {{- with .deadline }}
  activeDeadlineSeconds: {{ . }}
  {{- end }}
  {{- $sharers := list "follower" "tools" "backup" "restore" "verify" "volume" }}
  {{- /*
  With a grace period, a pod on a dead machine would terminate forever. It would keep the backup
  volume attached there, and draw all other pods of the backup to that machine. Without one, its
  eviction removes it. Every writer of a backup may be killed at any time.
  */}}
  terminationGracePeriodSeconds: {{ ternary 0 (.grace | default 5) (and (not (empty .claim)) (has .component $sharers)) }}
  {{- $affinity := deepCopy ($v.jobs.affinity | default dict) }}
  {{- if and .claim (or (include "stele.hasFollower" $root) (include "stele.hasTools" $root)) (has .component $sharers) }}
  {{- /* Only one machine can mount the backup volume, and the Deployments never release it. */}}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict
    "matchLabels" (include "stele.selector" $root | fromYaml)
    "matchExpressions" (list (dict "key" "app.kubernetes.io/component" "operator" "In" "values" $sharers))
  ) }}
  {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
  {{- $rules := $affinity.podAffinity | default dict }}
  {{- $_ := set $affinity "podAffinity" (set $rules $required (append (get $rules $required | default list) $term)) }}
  {{- else if and .claim (eq .component "controller") }}
  {{- /* The release whose backup this one restores may have the volume mounted. */}}
  {{- $term := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict
    "matchLabels" (dict "stele/claim" (sha256sum .claim | trunc 12))
  )) }}
  {{- $preferred := "preferredDuringSchedulingIgnoredDuringExecution" }}
  {{- $rules := $affinity.podAffinity | default dict }}
  {{- $_ := set $affinity "podAffinity" (set $rules $preferred (append (get $rules $preferred | default list) $term)) }}
  {{- end }}
  {{- with $affinity }}
  affinity: {{ toJson . }}
  {{- end }}
  containers:
    - name: {{ .component }}
      {{- include "stele.container" $root | nindent 6 }}
      command: {{ toJson .command }}
      resources: {{ toJson $v.jobs.resources }}
      {{- if eq .component "controller" }}
      ports: [{name: metrics, containerPort: 8080}]
      {{- end }}
      {{- with .probe }}
      readinessProbe: {{ toJson . }}
      {{- end }}
      {{- if $watchesKey }}
      # The kubelet updates a mounted Secret, but sets variables only when a container starts.
      livenessProbe:
        timeoutSeconds: 10
        exec:
          command:
            - sh
            - -c
            - >-
              for name in AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN; do
              test ! -f /s3/$name || test "`cat /s3/$name`" = "`printenv $name`" ||
              { echo "$name has changed, so the container restarts to use it."; exit 1; }; done
      {{- end }}
      env:
        - {name: PYTHONUNBUFFERED, value: "1"}
        {{- include "stele.helmReleaseEnv" $root | nindent 8 }}
        {{- with .release }}
        - {name: PYTHONPATH, value: /chart}
        {{- include "stele.literalEnv" (list "STELE_RELEASE" .) | nindent 8 }}
        {{- end }}
        {{- range $variable, $value := .env }}
        {{- include "stele.literalEnv" (list $variable $value) | nindent 8 }}
        {{- end }}
        {{- if .operator }}
        - {name: STELE_CLUSTER, value: /operator/operator.stele}
        {{- end }}
        {{- if .s3 }}
        {{- with $v.s3.endpoint }}
        - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
        {{- end }}
        {{- with $v.s3.region }}
        - {name: AWS_REGION, value: {{ quote . }}}
        - {name: AWS_DEFAULT_REGION, value: {{ quote . }}}
        {{- end }}
        {{- if $v.s3.existingSecret }}
        - {name: AWS_EC2_METADATA_DISABLED, value: "true"}
        {{- end }}
        {{- end }}
        {{- if not .bare }}
        {{- include "stele.items" $v.extraEnv | indent 8 }}
        {{- end }}
      {{- $sources := ternary list ($v.extraEnvFrom | default list) (.bare | default false) }}
      {{- if and .s3 $v.s3.existingSecret }}
      {{- $sources = append $sources (dict "secretRef" (dict "name" $v.s3.existingSecret)) }}
      {{- end }}
      {{- with $sources }}
      envFrom: {{ toJson . }}
      {{- end }}
      volumeMounts:
        - {name: scratch, mountPath: /tmp}
        {{- if eq .component "controller" }}
        - {name: key-copies, mountPath: /key-copies}
        {{- end }}
        {{- if .release }}
        - {name: scripts, mountPath: /chart/stele_chart}
        {{- end }}
        {{- if .operator }}
        - {name: operator, mountPath: /operator}
        {{- end }}
        {{- if .claim }}
        - {name: backup, mountPath: /backup}
        {{- end }}
        {{- if $watchesKey }}
        - {name: s3-key, mountPath: /s3}
        {{- end }}
        {{- if $receipts }}
        - {name: receipts, mountPath: /receipts}
        {{- end }}
        {{- if and $isTest $v.tls.existingSecret }}
        - {name: tls, mountPath: /tls}
        {{- end }}
        {{- if not .bare }}
        {{- include "stele.items" $v.extraVolumeMounts | indent 8 }}
        {{- end }}
  volumes:
    {{- /* In memory, unless a backup or restore needs space. Those encrypt their files. */}}
    - {name: scratch, emptyDir: { {{- if not (or .s3 .claim) }}medium: Memory{{ end -}} }}
    {{- if eq .component "controller" }}
    - {name: key-copies, emptyDir: {medium: Memory}}
    {{- end }}
    {{- if .release }}
    - {name: scripts, configMap: {name: {{ $name }}-scripts}}
    {{- end }}
    {{- if .backupKey }}
    - name: operator
      projected:
        defaultMode: 0440
        sources:
          - secret: {name: {{ $name }}-nodes, items: [{key: operator.stele, path: operator.stele}]}
          {{- /* A run on an encrypted backup fails without the key, so it can be optional. */}}
          - secret:
              name: {{ include "stele.identitySecret" $root | quote }}
              optional: true
              items: [{key: backup.key, path: backup.key}]
    {{- else if .operator }}
    - name: operator
      secret:
        secretName: {{ $name }}-nodes
        defaultMode: 0440
        items: [{key: operator.stele, path: operator.stele}]
    {{- end }}
    {{- with .claim }}
    - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
    {{- end }}
    {{- if $watchesKey }}
    - {name: s3-key, secret: {secretName: {{ quote $v.s3.existingSecret }}, defaultMode: 0440}}
    {{- end }}
    {{- with $receipts }}
    {{- /* Without the Secret a restore fails, but the controller must still be able to start. */}}
    - {name: receipts, secret: {secretName: {{ quote . }}, optional: true, defaultMode: 0440}}
    {{- end }}
    {{- if and $isTest $v.tls.existingSecret }}
    - name: tls
      secret: {secretName: {{ quote $v.tls.existingSecret }}, items: [{key: tls.crt, path: tls.crt}]}
    {{- end }}
    {{- if not .bare }}
    {{- include "stele.items" $v.extraVolumes | indent 4 }}
    {{- end }}
{{- end }}

{{- define "stele.nodeEnv" -}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
{{ include "stele.helmReleaseEnv" . }}
{{ include "stele.literalEnv" (list "STELE_RELEASE" (include "stele.nodeRelease" .)) }}
{{- include "stele.items" .Values.extraEnv }}
{{- end }}

{{- /* The init container checks that the files named in the settings exist, so it mounts them too. */}}
{{- define "stele.nodeMounts" -}}
- {name: own, mountPath: /etc/stele}
- {name: scripts, mountPath: /chart/stele_chart}
- {name: scratch, mountPath: /tmp}
{{- if .Values.tls.existingSecret }}
- {name: tls, mountPath: /tls}
{{- end }}
{{- if or .Values.auth.jwks.secret .Values.auth.jwks.configMap }}
- {name: jwks, mountPath: /jwks}
{{- end }}
{{- include "stele.items" .Values.extraVolumeMounts }}
{{- end }}

{{- /* A node's probe, with the user's overrides. Takes (list OVERRIDES PATH DEFAULTS). */}}
{{- define "stele.probe" -}}
{{- $overrides := first . | default dict }}
{{- $probe := last . }}
{{- if not (or $overrides.exec $overrides.tcpSocket $overrides.grpc) }}
{{- $_ := set $probe "httpGet" (dict "path" (index . 1) "port" "ops" "scheme" "HTTPS") }}
{{- end }}
{{- mergeOverwrite $probe $overrides | toJson }}
{{- end }}

{{- /* The template of a node's pod. It must not depend on the number of nodes. */}}
{{- define "stele.nodePod" -}}
{{- $v := .Values }}
{{- $name := include "stele.fullname" . -}}
metadata:
  labels: {{- include "stele.labels" (list . "node" $v.podLabels) | nindent 4 }}
  annotations:
    kubectl.kubernetes.io/default-container: stele
    stele/scripts: {{ include "stele.scriptsChecksum" . | quote }}
    {{- with $v.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "stele.pod" . | nindent 2 }}
  # The preStop hook reads the StatefulSet to tell a scale-down from a restart.
  serviceAccountName: {{ include "stele.serviceAccount" (list . "node") | quote }}
  automountServiceAccountToken: true
  terminationGracePeriodSeconds: {{ int $v.terminationGracePeriodSeconds }}
  {{- with $v.affinity }}
  affinity: {{ toJson . }}
  {{- end }}
  topologySpreadConstraints:
    {{- if $v.topologySpreadConstraints }}
    {{- include "stele.items" $v.topologySpreadConstraints | indent 4 }}
    {{- else }}
    {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
    - topologyKey: {{ . }}
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "stele.nodeSelector" $ | nindent 10 }}
    {{- end }}
    {{- end }}
  initContainers:
    - name: file
      {{- include "stele.container" . | nindent 6 }}
      command: [env, PYTHONPATH=/chart, python, -um, stele_chart.startup]
      env: {{- include "stele.nodeEnv" . | nindent 8 }}
      # A pod reserves the maximum of its init and main containers, so this adds nothing.
      resources: {{ toJson $v.resources }}
      volumeMounts:
        - {name: files, mountPath: /files}
        - {name: data, mountPath: /var/lib/stele}
        {{- include "stele.nodeMounts" . | nindent 8 }}
  containers:
    - name: stele
      {{- include "stele.container" . | nindent 6 }}
      # The long grace period is for the preStop hook. After SIGTERM, a node has 60 seconds.
      # The init container lists the pinned settings, because Helm 3.14 cannot parse TOML.
      command:
        - sh
        - -c
        - >-
          export STELE_PINNED_SETTINGS="`cat /etc/stele/pinned`";
          export STELE_HELM_HAS_FOLLOWER="`cat /chart/stele_chart/has_follower`";
          exec timeout --foreground --preserve-status --kill-after=60 0 stele "$@"
        - stele
      args: [run, /etc/stele/node.stele, --directory=/var/lib/stele]
      lifecycle:
        preStop:
          exec: {command: [env, PYTHONPATH=/etc/stele, python, -m, stele_chart.shutdown]}
      env:
        - {name: STELE_CLUSTER, value: /operator/operator.stele}
        {{- include "stele.nodeEnv" . | nindent 8 }}
      {{- with $v.extraEnvFrom }}
      envFrom: {{ toJson . }}
      {{- end }}
      ports:
        - {name: https, containerPort: 8000}
        - {name: rpc, containerPort: 9000}
        - {name: ops, containerPort: 10000}
        {{- if $v.redis.enabled }}
        - {name: redis, containerPort: 11000}
        {{- end }}
      # Opening the database after a crash may take minutes.
      startupProbe: {{ include "stele.probe" (list $v.startupProbe "/livez" (dict "periodSeconds" 1 "failureThreshold" 1800)) }}
      livenessProbe: {{ include "stele.probe" (list $v.livenessProbe "/livez" (dict "timeoutSeconds" 5 "failureThreshold" 6)) }}
      readinessProbe: {{ include "stele.probe" (list $v.readinessProbe "/readyz" (dict "periodSeconds" 2 "timeoutSeconds" 2)) }}
      resources: {{ toJson $v.resources }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/stele}
        - {name: operator, mountPath: /operator}
        {{- if ($v.nodeKeys).secret }}
        {{- /* With a subPath, the kubelet would never update the file. */}}
        - {name: node-keys, mountPath: /node-keys, readOnly: true}
        {{- end }}
        {{- include "stele.nodeMounts" . | nindent 8 }}
  volumes:
    # The controller creates this Secret once the pods are scheduled.
    - {name: files, secret: {secretName: {{ $name }}-nodes, optional: true, defaultMode: 0440}}
    # For the preStop hook, and for commands that operators run in the pod.
    - name: operator
      secret:
        secretName: {{ $name }}-nodes
        optional: true
        defaultMode: 0440
        items: [{key: operator.stele, path: operator.stele}]
    - {name: scripts, configMap: {name: {{ $name }}-scripts}}
    - {name: own, emptyDir: {medium: Memory}}
    - {name: scratch, emptyDir: {medium: Memory}}
    {{- with $v.tls.existingSecret }}
    - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
    {{- end }}
    {{- with ($v.nodeKeys).secret }}
    - {name: node-keys, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
    {{- end }}
    {{- with $v.auth.jwks.secret }}
    - {name: jwks, secret: {secretName: {{ quote . }}}}
    {{- end }}
    {{- with $v.auth.jwks.configMap }}
    - {name: jwks, configMap: {name: {{ quote . }}}}
    {{- end }}
    {{- include "stele.items" $v.extraVolumes | indent 4 }}
{{- end }}
