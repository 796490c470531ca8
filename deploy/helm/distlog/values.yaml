# All values of the chart.  Helm validates them against values.schema.json.

# There is no public image: build deploy/docker/Dockerfile and push it to your registry.
image:
  repository: distlog
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes in each shard.
replicas: 3
# The number of empty nodes that form the cluster, and its first target number of voters.  Later only `distlog cluster target` changes the
# target, so leave this value unchanged when you add replicas, or set it to 0: empty nodes then never form a cluster, and only join one.
# Use 0 for a restore, and once a cluster has more replicas than this number.
expect: 3
# The number of shards (docs/operate/shards.md).  Each has `replicas` nodes.  Raising it restarts no pod.
shards: 1
# To lower `shards`, run `distlog shard drain` and `distlog shard remove` for the last shards, and give the new number here too.  0: refuse to remove a shard.
lowerShardsTo: 0
# The pause between two pods of a rolling update.  A new pod has a new address, so this must exceed the time for which DNS answers are
# cached: 30 s with CoreDNS's usual settings.
minReadySeconds: 35

# Set either tls.secretName or insecure.  Without one of them, a node listens only on loopback.
tls:
  # A secret with certificates, in the same namespace.  Nodes reload a renewed secret without a restart.
  secretName: ""
  # The keys in the secret.  If each node has its own certificate, write $(NODE_ID) for the name of the pod.
  certKey: tls.crt
  keyKey: tls.key
  caKey: ca.crt
# No encryption, authentication or ACLs: every pod that reaches the ports may do everything.
insecure: false

# For Kafka clients outside Kubernetes: the advertised HOST:PORT, with $(NODE_ID) for the name of the pod, for example
# $(NODE_ID).kafka.example.com:9094.  Route each of these addresses to port 9094 of its pod.  Empty: no such listener.
kafkaExternalAddress: ""

# The address of the console in each pod.  127.0.0.1:8405 is enough for `kubectl port-forward`, and 0.0.0.0:8405 admits other pods.  Empty:
# 127.0.0.1:8405 if insecure, and no console with TLS.
consoleListen: ""
# Offer the schema registry at port 8405 of the service for clients.  That port is also the console, which reads and writes records.
schemaRegistry: false

# More flags for `distlog serve`, for example ["--durability=os"].
extraArgs: []
# More environment variables, in Kubernetes' format, for example for OpenTelemetry (docs/operate/monitoring.md#traces):
# [{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "http://collector:4318"}].
extraEnv: []

storage:
  size: 10Gi
  # Empty: the cluster's default class.
  className: ""

# A second volume for each node's journal (docs/operate/deploy.md#a-disk-for-the-journal).
journal:
  # Empty: the journal is on the data volume.  1Gi holds it, but a cloud may give larger volumes more throughput.
  size: ""
  className: ""
  # For existing nodes: "out" moves the journal to this volume before the node starts, and "back" moves it to the data volume.
  move: ""

# The object store for tiered topics (docs/operate/object-store.md).
objectStore:
  # s3://BUCKET/PREFIX, az://CONTAINER/PREFIX?account=NAME, gs://BUCKET/PREFIX, or the directory at which the nodes mount claimName.
  # Empty: no store.
  url: ""
  # A secret with the credentials.  For s3://, it has AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.  For az://, it has
  # AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN.  For gs://, it has key.json, the key of a service account.
  secretName: ""
  # For a directory: an existing ReadWriteMany claim.
  claimName: ""
# The nodes' service account, for a store with ?credentials=machine.
serviceAccountName: ""
# Give the nodes the token of that account, for Kubernetes as the OIDC issuer (docs/operate/tokens.md#kubernetes).
automountServiceAccountToken: false

# A CronJob that takes a backup, and then prunes the old ones (docs/operate/backup.md).
backup:
  # A URL as in objectStore, or the directory at which the job mounts claimName.  Empty: no backups.
  url: ""
  schedule: "17 3 * * *"
  # The number of backups to keep.
  keep: 7
  # A secret with the credentials, as in objectStore.
  secretName: ""
  # For a directory: an existing claim.
  claimName: ""
  # The job's service account, for a URL with ?credentials=machine.
  serviceAccountName: ""
  # Labels for the job's pods.  Azure's workload identity needs azure.workload.identity/use: "true".
  podLabels: {}
  # With TLS: a secret with the job's client certificate.  Its principal needs `administer` on cluster:* and `consume` on topic:*.
  tls:
    secretName: ""
    certKey: tls.crt
    keyKey: tls.key
    caKey: ca.crt
  resources:
    requests:
      cpu: 250m
      memory: 256Mi
    limits:
      memory: 1Gi

resources:
  requests:
    cpu: 500m
    memory: 512Mi
  limits:
    # This includes the page cache, which the kernel can reclaim.  A node itself needs about 150 MiB, and up to 512 MiB under load.
    memory: 2Gi

# The number of nodes of each shard that may be evicted at once.  Keep it below half of the voters, so that a quorum remains.
disruptionBudget:
  maxUnavailable: 1

# A ServiceMonitor for the Prometheus operator, whose CRDs must be installed.
serviceMonitor:
  enabled: false
  interval: 15s
  # The labels by which your Prometheus selects ServiceMonitors.
  labels: {}
  # With TLS: the client certificate and the CA for Prometheus, in a secret in this namespace.
  tls:
    # Empty: the nodes' secret, which must then hold one certificate for all nodes.  Any other principal needs `describe` on cluster:*.
    secretName: ""
    # The keys in the secret.  Empty: the same as for the nodes.
    certKey: ""
    keyKey: ""
    caKey: ""
    # A host name in every node's certificate.  Empty: the name of the client service.
    serverName: ""

# Settings of the pods.
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# A selector with the label app.kubernetes.io/name=distlog means the pods of the same shard.
affinity: {}
# How to spread each shard's pods, for example over zones: [{topologyKey: topology.kubernetes.io/zone}].  By default, a constraint has
# maxSkew 1, DoNotSchedule, and the selector of the shard.  Without one for kubernetes.io/hostname, the pods prefer different machines.
topologySpreadConstraints: []
priorityClassName: ""
