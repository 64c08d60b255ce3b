# Nodes. One keeps one copy of everything, three keep three and go on when one is lost. More can join later, fewer need
# `fleetline cluster drain` first.
nodes: 3

# The secret with the cluster's key, which all nodes begin with:
#   fleetline cluster prepare > cluster.key
#   kubectl create secret generic fleetline-key --from-file=cluster.key
keySecret: fleetline-key

# The hub's name in connection strings, by which devices reach the service. Empty: the service's name in the cluster.
hubName: ""

image:
  repository: fleetline # As `make package` makes it, in a registry of yours.
  tag: "" # Empty: the chart's appVersion.
  pullPolicy: IfNotPresent

# Options of nodes, as docs/options.md has them, like { partitions: 64, audit: required }.
options: {}

# Secrets in the environment, like AWS_* and AZURE_* for `objects`: names of secrets, whole.
environmentFrom: []

service:
  type: LoadBalancer
  annotations: {}
  # With kafka: null, the service has no Kafka port, and Kafka clients inside Kubernetes connect to the pods.
  ports: { mqtt: 8883, https: 443, amqp: 5671, kafka: 9093 }

storage:
  size: 20Gi
  className: "" # Empty: the cluster's default. Local disks are quickest: each write waits for a sync.

resources:
  requests: { cpu: 500m, memory: 1Gi }

# Replicas are spread over the values of this label of the machines, as Kubernetes can.
spreadOver: kubernetes.io/hostname

nodeSelector: {}
tolerations: []
