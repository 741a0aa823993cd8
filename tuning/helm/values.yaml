# docs/kubernetes.md says how to install and operate the chart.

# The image of a release, or of tuning/Containerfile. No public registry has it, so push it to your own.
image:
  repository: haypile
  # Empty means the chart's appVersion. Quote a tag that looks like a number.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets for the registry of images.
  pullSecrets: []

# The number of nodes. When you lower it, `helm upgrade` first drains the nodes that go.
replicas: 3
# The first pods form the cluster, and are the way in for the others. Choose their number before you install.
registryNodes: 3

# The Secret with the password of clients and nodes. You create it. An empty name means that of the Service.
password:
  secretName: ""
  key: password

port: 9221
# For the probes, the metrics and the console.
adminPort: 9321

# The nodes' configuration file: any parameter of docs/configuration.md, except passwords and those set above.
config:
  bind: "*"
  admin_bind: 0.0.0.0
  # With 0, a node would start a core for each CPU of the machine, however few the pod has requested.
  cores: 1
  cluster_copies: 3
  cluster_consistency: async

# The Secret with the variables for S3, such as AWS_ACCESS_KEY_ID, for config.cluster_backup and config.cluster_archive.
s3SecretName: ""
# The service account of the nodes, such as one that has a role for S3. You create it. Empty means `default`.
serviceAccountName: ""

storage:
  size: 10Gi
  # Empty means the default class.
  className: ""

# Unless config.memory_budget is set, a node takes a quarter of the memory limit, and leaves the rest to the page cache.
resources:
  requests:
    cpu: 1
    memory: 2Gi
  limits:
    memory: 2Gi

service:
  type: ClusterIP
  annotations: {}

# RuntimeDefault usually forbids io_uring, and the nodes then use epoll.
seccompProfile:
  type: RuntimeDefault

# A pod usually stops within seconds. While another one is down, it keeps serving until that is back, but at most for this
# time less 90 seconds. This is a week.
terminationGracePeriodSeconds: 604800

podAnnotations: {}
nodeSelector: {}
tolerations: []
# Empty means that the pods prefer different machines.
affinity: {}
topologySpreadConstraints: []
