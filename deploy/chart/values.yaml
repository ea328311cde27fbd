# docs/containers.md describes the procedures that use these values.

image:
  # Required: the repository to which you pushed the image, such as registry.example.org/dqlite-py.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  # The default is IfNotPresent for a local name, such as localhost/dqlite-py, and for an installation that
  # already has that policy. Otherwise, Kubernetes pulls the tag latest at every start, and any other tag once.
  pullPolicy: ""
  # The names of Secrets with credentials for the registry.
  pullSecrets: []

# The number of members: 1, 3, 5 or 7. Change it with `helm upgrade`, never with `kubectl scale`.
replicas: 3

# With "required", each member needs a node of its own. With "preferred", members may share a node.
antiAffinity: required

persistence:
  # If false, the data lasts only as long as the pod. See backups.autoRestore.
  enabled: true
  size: 8Gi
  # The default is the cluster's default class.
  storageClass: ""

tls:
  enabled: true
  # A Secret with tls.crt, tls.key and ca.crt. By default, the chart creates a CA and a certificate.
  existingSecret: ""
  # Further DNS names for the certificate that the chart creates.
  extraNames: []

auth:
  # Require a login, and create the user root. With false, every client has full access.
  enabled: true

# A Secret with the keys token and root-password. By default, the chart generates both.
existingSecret: ""

backups:
  # A cron schedule for snapshots, in UTC. An empty value disables them.
  schedule: "@daily"
  # The number of scheduled snapshots to keep.
  retention: 5
  # The interval at which changes are archived for point-in-time recovery, such as 10s.
  changes: ""
  # s3://BUCKET/PREFIX, or a directory from extraVolumeMounts. By default, each member keeps its
  # backups on its own volume.
  destination: ""
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  environmentSecret: ""
  # The age public keys to which backups are encrypted. [none] turns encryption off.
  recipients: []
  # If no member has data, restore the newest backup in the destination.
  autoRestore: false
  # A Secret whose key identity has the age private key. autoRestore needs it for encrypted backups.
  identitySecret: ""

# This needs the CustomResourceDefinitions of the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  # Also create a PrometheusRule with the alerts.
  alerts: true
  # The labels by which your Prometheus selects both objects.
  labels: {}

# After the loss of a quorum: the ordinal of the one pod whose data the cluster continues with.
resetToMember: null

resources:
  requests: {cpu: 100m, memory: 256Mi}

# Further flags of `dqlite-py server`, such as --auto-compaction-retention=8h.
extraArgs: []
extraVolumes: []
extraVolumeMounts: []

nodeSelector: {}
tolerations: []
priorityClassName: ""

# Further labels of all pods, and annotations of the members' pods.
podLabels: {}
podAnnotations: {}

# The members' service account, through which a cloud provider can grant access to a bucket.
serviceAccount:
  create: false
  # The default is the StatefulSet's name if create is true, and otherwise the namespace's default.
  name: ""
  annotations: {}

# Replaces dqlite-py in names and labels. Do not change it after the installation.
nameOverride: ""
