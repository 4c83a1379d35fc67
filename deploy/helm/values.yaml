# docs/kubernetes.md explains how to install, scale, back up and upgrade a release.

# The number of nodes, from 3 to 400. When it is lowered, the last nodes hand over their data
# before their pods and volumes are deleted.
nodes: 3

image:
  # A complete image reference. Ignored if repository is set.
  name: stele
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  # For example sha256:0123...; takes precedence over tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with registry credentials.
  pullSecrets: []

# Each node's volume. Kubernetes cannot change these values in place; see "Enlarge the volumes" in
# docs/reference/chart.md.
storage:
  size: 10Gi
  # An existing StorageClass. Unless it has the mount option discard, erased content stays in the
  # volume's free blocks.
  class: ""
  # Or name a CSI driver and its parameters, and the chart creates a StorageClass with that option.
  provisioner: ""
  parameters: {}

# CPU and memory for each node.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 4Gi}

# Settings in the cluster file's TOML syntax, such as "[http]\ntrusted_proxies = [\"10.0.0.9\"]".
# To set deleted keys again at once, add "[documents]\nreuse_deleted_keys = true".
# To write the access log to the pods' output, add "[log]\naccess = \"-\"".
# A change restarts the nodes one at a time. A setting that is removed reverts to its default.
# `stele config set` cannot override these settings. replication.copies can be raised, without a
# restart, but never lowered.
config: ""

# Each application gets a Secret NAME-token-APPLICATION with a token and the CA certificate:
#   tokens: {shop: {allow: [create, read, delete], tenant: shop}}
# Removing an application or one of its scopes, or changing its tenant, revokes its tokens.
tokens: {}

# A Secret with the cluster's id, secret and certificate authority, in the keys ca.key and
# operator.stele, and with backup.key, without which backups are not encrypted. The chart only reads
# it. By default the chart generates a new identity.
existingSecret: ""

# The nodes' own keys, which encrypt their volumes in place of the key from the cluster secret. See
# docs/encryption.md. Nodes follow changes of the Secret without a restart. Once this is set, they
# cannot start without it.
nodeKeys:
  # A Secret with one key on each line, the newest first, as `stele node-keys` writes them. The
  # chart only reads it.
  secret: ""
  # The Secret's entry with the list. For a separate list per node, put {node} into the name. That
  # stands for the node's id, and each new node then needs an entry before it can start.
  key: node-keys

tls:
  # A kubernetes.io/tls Secret, for example from cert-manager, with the certificate that clients
  # see. Nodes reload it when it changes. By default they use a certificate of the cluster's own CA.
  existingSecret: ""

auth:
  # The public keys of an identity provider, as a JWKS file in a Secret or a ConfigMap. Set the
  # issuer and the audience under [auth] in config.
  jwks:
    secret: ""
    configMap: ""
    key: jwks.json

# Additional host names or addresses for the nodes' certificates, for clients outside Kubernetes.
names: []

# For a multi-region cluster, install one release per region. All need the same regions, config and
# identity (existingSecret).
#   region: eu
#   regions:
#     eu: {namespace: stele-eu}
#     us: {namespace: stele-us, host: "stele-{n}.us.example.com"}
#     ap: {namespace: stele-ap, added: true}
# Set a region's `name` if its object name prefix differs from this release's. Set its `host` if it
# runs in another Kubernetes cluster: the DNS name of its pods, with {n} for the pod's number.
# Set `added`, and keep it, for a region that joins a running cluster (docs/reference/chart.md).
# A release that was installed without `region` keeps it empty, and is the region `a` in `regions`.
region: ""
regions: {}

redis:
  # Also serve the Redis protocol, over TLS and with the same tokens.
  enabled: false
  # The Redis port of the Service.
  port: 6379

upgrade:
  # Set this to the new cluster format (see docs/reference/upgrading.md) to enable the new
  # release's features.
  # It runs `stele upgrade finalize`, after which you cannot roll back to the previous image.
  finalizeFormat: 0

# Replaces the CA, all certificates and the secret that signs tokens. Rotations are numbered from 1.
rotation:
  # Raise this by one to start a rotation. Old and new credentials then both work, and the token
  # Secrets get a new token and both CA certificates.
  start: 0
  # Set this to the same number once applications have loaded them. Old credentials then fail.
  finish: 0
  # Set this to the same number to continue although nodes are down or old tokens are in use.
  force: 0

service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []

ingress:
  # The Ingress's host name. If it is empty, no Ingress is created.
  host: ""
  class: ""
  # Nodes serve HTTPS. Ingress controllers other than nginx need their own annotation for that.
  # The chart also turns off nginx's retries and buffering, and allows bodies of 6 MiB. See
  # "Connect" in docs/kubernetes.md for its limit on headers.
  annotations: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS}
  # A Secret with the certificate that clients see.
  tlsSecret: ""

networkPolicy:
  # Restrict incoming connections to the nodes. Each list below holds NetworkPolicy peers.
  enabled: false
  # Peers that may use the HTTPS and Redis ports. An empty list allows everyone.
  clients: []
  # Peers that may use the admin port, such as Prometheus.
  operators: []
  # Nodes of regions in other Kubernetes clusters. Namespaces listed in regions are always allowed.
  peers: []

# The backup: on a volume if size is set, or in S3-compatible storage if url is set. The chart needs
# one of size, url and none.
backup:
  # Run this release without a backup: its documents may be lost, or another region backs them up.
  none: false
  # Run a follower, which keeps the backup seconds behind the cluster. It needs backup.key in the
  # cluster's Secret. With several regions, only one release may have a follower. A starting cluster
  # admits no clients until the follower has compared it with the backup.
  follow: true
  # Passes --take-over to the follower. Set it only while you change the backup's location.
  takeOver: false
  # Run the pod NAME-tools, in which any `stele` command has the backup's storage and keys. The
  # suggested commands that repair or restore a backup need it.
  tools: true
  schedule: "30 2 * * *"
  # A backup that takes longer is stopped, and the next one resumes it. The default is 23 hours.
  deadlineSeconds: null
  size: ""
  # The volume's StorageClass, which needs the mount option discard too. With storage.provisioner,
  # the default is the chart's own class.
  class: ""
  # For example s3://BUCKET/PREFIX.
  url: ""
  # The account of backup and restore jobs, by default NAME-backup.
  serviceAccount:
    # Annotations for NAME-backup, such as an IAM role.
    annotations: {}
    # Create NAME-backup even if serviceAccount.create is false.
    create: false
    # An existing account to use instead.
    name: ""

# The connection for s3:// URLs in backup.url and restore.from.
s3:
  # The server's URL. Leave it empty for Amazon S3.
  endpoint: ""
  region: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Without it, pods use the credentials
  # of their service account or machine. The follower restarts by itself when the key changes.
  existingSecret: ""

restore:
  # Set this while you restore the release's own backup after the loss of all volumes. The Service
  # then admits no clients, scheduled backups are suspended, and restore jobs apply the backup's
  # settings even if the cluster is not empty.
  inPlace: false
  # A Secret with the receipts of erasures, which every restore repeats (`stele restore --replay`).
  receiptsSecret: ""
  # Start a new release from another cluster's backup. It has no effect on an existing cluster.
  # An s3:// URL, or /backup/stele together with existingClaim.
  from: ""
  # A volume claim that holds the backup; it is mounted at /backup.
  existingClaim: ""
  # A copy of the other cluster's Secret, without which tenants cannot read their documents. The
  # new cluster gets its own certificate authority, so it cannot connect to the other cluster.
  identitySecret: ""
  serviceAccount:
    # Annotations for the controller's account NAME-members, such as an IAM role that reads `from`.
    annotations: {}

# Metrics scraping and alert rules. Both need the Prometheus operator.
serviceMonitor:
  enabled: false
  labels: {}
prometheusRule:
  enabled: false
  labels: {}

rbac:
  create: true
  # Lets the controller read the machines' zone labels. Set it to false if you may not create
  # ClusterRoles. Each machine then counts as a zone, unless pods have zone labels themselves.
  clusterRole: true

serviceAccount:
  # By default the controller has one account, and the nodes have another.
  create: true
  # The account for all pods, if create is false. backup.serviceAccount takes precedence.
  name: ""
  # Annotations for both accounts. Do not give them a role that can write backups.
  annotations: {}

# The prefix of all object names. It defaults to the release's name, or RELEASE-stele in a subchart.
# It cannot change after installation.
fullnameOverride: ""
# Sets the prefix to RELEASE-NAME, unless fullnameOverride is set.
nameOverride: ""
# The Kubernetes cluster's DNS domain, for the nodes' certificates.
clusterDomain: cluster.local

# Labels and annotations for all objects.
commonLabels: {}
commonAnnotations: {}

# Settings for all pods.
nodeSelector: {}
tolerations: []
priorityClassName: ""
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
# On OpenShift, the chart omits runAsUser and fsGroup. Elsewhere, set them to null to omit them.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# Settings for the nodes' pods only.
podLabels: {}
podAnnotations: {}
affinity: {}
# By default, nodes are spread over zones and machines where possible.
topologySpreadConstraints: []
# Overrides for individual fields of the chart's probes, such as {timeoutSeconds: 5}.
startupProbe: {}
livenessProbe: {}
readinessProbe: {}
# How long a removed node's pod may keep running to hand over its data. If that takes longer, the
# pod is restarted and continues. A rolling restart waits this long per pod for a rebalancing to
# finish. Any other termination takes at most 60 seconds.
terminationGracePeriodSeconds: 3600
podDisruptionBudget:
  enabled: true

# Settings for all other pods: the controller, backups, the config check, and `helm test`.
jobs:
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {cpu: "1", memory: 512Mi}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
