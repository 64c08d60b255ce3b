# docs/reference/deployment.md#helm-chart-values explains these values.

# The number of nodes. Three nodes keep three copies of the data, and tolerate the loss of one node. If you lower the number,
# `helm upgrade` first moves the data off the nodes that it removes.
nodes: 3

# Set this for production. Each node then needs its own machine, and a pod stays Pending without such a machine. Otherwise all
# copies of the data can be on one machine.
requireSpread: false

scaleDown:
  # When the job that removes nodes runs: auto (when Helm sees that `nodes` was lowered), always (for Argo CD) or never.
  hook: auto
  # How long the job waits for the data to move. Give Helm a --timeout that is at least as long.
  timeout: 1h
  # Allow fewer nodes than the replication factor.
  fewerReplicas: false

# The secret that contains `cluster.key`. If empty, the chart uses the secret `fleetline-key` if it exists, and otherwise generates
# a key. `helm template` and Argo CD generate no key, and don't find a key that Helm has generated. With these tools, name the secret
# of an existing release here, such as hub-fleetline-cluster-key. Only for a new hub, create a key:
#   fleetline cluster prepare > cluster.key
#   kubectl create secret generic fleetline-key --from-file=cluster.key
keySecret: ""

# The host name in connection strings, by which devices reach the service. If empty, the service's name inside Kubernetes.
hubName: ""

image:
  repository: fleetline # Push the image from `make package` to your own registry.
  tag: "" # If empty, the chart's appVersion. Quote a tag such as "1.10", which YAML reads as the number 1.1.
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Node options from docs/reference/node-options.md, for example { partitions: 64, audit: required, proxies: [10.0.0.0/8] }.
options: {}

# Secrets whose keys become environment variables, for `$env` in the hub file, or AWS_* and AZURE_* for object stores.
environmentFrom: []

# The hub file (docs/deploy/hub-file.md), which each node applies when it starts.
hub:
  # The file itself, as values or as text: --set-file hub.file=hub.yaml
  file: null
  # Instead of `file`: your own ConfigMap with the key `hub.yaml`.
  configMap: ""
  # Text files beside the hub file, by their relative paths.
  files: {}
  # Volumes beside the hub file, by their relative paths, for example { secrets: { secret: { secretName: hub-secrets } } }.
  mounts: {}

tls:
  # A secret with `tls.crt` and `tls.key`: the certificate that devices and services see.
  secret: ""
  # A ConfigMap with more CA certificates (PEM) to trust in outbound connections.
  trustedConfigMap: ""

# Encryption at rest. Each secret contains `data.key`.
dataKey:
  secret: ""
  previousSecret: "" # Only while you rotate the key.

backup:
  # A cron schedule such as "0 * * * *". If empty, no backups are made.
  schedule: ""
  # Where backups are stored: s3://bucket/prefix or azure://container/prefix, or else your own PersistentVolumeClaim.
  url: ""
  claim: ""
  # A secret with `backup.key`, which encrypts the backups.
  keySecret: ""
  # Make backups without a key, although the nodes have a data key or the location has encrypted backups.
  unencrypted: false
  # Secrets with the object store's credentials. The nodes don't get them.
  environmentFrom: []
  # How long backups are kept.
  keep: 30d
  # More flags for `fleetline backup create`, for example [--warn-after=3h, --rate=50MiB].
  extraArgs: []

# Stops all nodes and scheduled backups, and keeps the volumes and services.
stopped: false

# Restores a backup from the location in `backup` into the volumes of the first pods. The nodes stay stopped until you disable it.
restore:
  enabled: false
  # The number of volumes over which the partitions are spread.
  parts: 1
  # More flags for `fleetline restore`, for example ["--at=2027-03-01T11:58:00Z"].
  extraArgs: []

# Runs `fleetline recover` on the only surviving volume. The nodes stay stopped until you disable it.
recover:
  enabled: false
  pod: 0
  # More flags for `fleetline recover`.
  extraArgs: []

service:
  type: LoadBalancer
  annotations: {}
  # null keeps a port off the service. With kafka: null, Kafka clients inside Kubernetes connect to the pods.
  # If your load balancer can mix TCP and UDP, you can add mqttQuic: 8883, and clients: 4433 for the CLI and the Rust client.
  ports: { mqtt: 8883, https: 443, amqp: 5671, kafka: 9093 }

storage:
  # By default, records are kept for 90 days in at most half of this size. A full backup can be as large as those records.
  size: 20Gi # To raise it later, follow docs/deploy/kubernetes.md#enlarge-the-volumes.
  className: "" # If empty, the default class. Local disks are fastest, because each write waits for a sync.

resources:
  requests: { cpu: 500m, memory: 1Gi }
# For the jobs that scale down and back up. Restore and recovery jobs use `resources`.
# Without a CPU request, a job gets almost no CPU time on a busy machine, and its connections time out.
jobResources:
  requests: { cpu: 100m, memory: 128Mi }

# How long a restarted pod must be ready before the next pod is stopped.
minReadySeconds: 10
# How long a pod keeps serving after it has left the service, so that load balancers can follow. Needs Kubernetes 1.30.
preStopSeconds: 5

# Kubernetes spreads the pods over the values of this node label. Without requireSpread, that is only a preference.
spreadOver: kubernetes.io/hostname

# Maps that are merged into the `spec` of the pods and of the clients' service, for example { priorityClassName: high } and
# { loadBalancerSourceRanges: [192.0.2.0/24] }. If the defaults were {}, Helm would drop the nulls that remove a field.
podSpec: null
serviceSpec: null

# These apply to the nodes and to all jobs.
nodeSelector: {}
tolerations: []
serviceAccountName: ""
podSecurityContext: {} # Overrides single fields, such as runAsUser and fsGroup.
podLabels: {}
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
