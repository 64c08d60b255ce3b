# The defaults of chart 0.2.0. `helm upgrade --reuse-values` uses them instead of the current values.yaml.
nodes: 3
keySecret: fleetline-key
hubName: ''
image:
  repository: fleetline
  tag: ''
  pullPolicy: IfNotPresent
options: {}
environmentFrom: []
service:
  type: LoadBalancer
  annotations: {}
  ports:
    mqtt: 8883
    https: 443
    amqp: 5671
storage:
  size: 20Gi
  className: ''
resources:
  requests:
    cpu: 500m
    memory: 1Gi
spreadOver: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
