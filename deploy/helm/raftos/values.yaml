# The defaults render the same objects as deploy/kubernetes/overlays/production. Unknown values are rejected.
# Create the cluster secret first, named after the release (docs/operations/kubernetes.md):
#   kubectl create secret generic raftos --from-literal=secret="$(openssl rand -hex 32)"

# A string such as registry.example/raftos:0.4.0, or a map. Left unset so that Helm merges either form.
# image:
#   repository: raftos
#   tag: ""          # default: the chart's appVersion
#   digest: ""
#   pullPolicy: IfNotPresent
imagePullSecrets: []

# 1, 3 or 5. Run `raftos node remove` before scaling down.
replicas: 3

# Kubernetes does not allow changing these after installation.
storage:
  size: 50Gi
  # Empty for the default storage class.
  class: ""

resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 2Gi

# Allow several members on one node. Losing that node can then lose the quorum.
shareMachines: false

# Pod settings of the members. `agent` and `backup` accept the same keys, and `resources`.
nodeSelector: {}
tolerations: []
# Added to the chart's anti-affinity.
affinity: {}
priorityClassName: ""
podAnnotations: {}
# Settings (docs/configuration.md), such as [{name: RAFTOS_LOG_LEVEL, value: debug}].
extraEnv: []
extraEnvFrom: []
# Each key replaces the chart's default for it, and null removes it. By default, members run as
# user, group and fsGroup 10001, with a read-only root file system and no capabilities.
podSecurityContext: {}
securityContext: {}

# Serve the etcd API, and add its port to both services and the network policy.
etcd:
  enabled: false
  port: 2379

# Run an agent on every node. Needs the secret RELEASE-agent with the key `token`.
agents: false
# Pod settings of the agents, and optionally their own `image`.
agent:
  # Tasks share the agent's container. Without limits, the agent offers the whole node to them.
  resources:
    requests:
      cpu: 100m
      memory: 128Mi

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  # A secret with the keys `token` and `ca.pem`. Default: RELEASE-metrics.
  secretName: ""
  interval: 30s
  labels: {}

# A CronJob that runs `raftos backup create`, then `prune`. Set either `target` or `existingClaim`.
backup:
  enabled: false
  schedule: "0 3 * * *"
  # s3://BUCKET/PREFIX
  target: ""
  # The name of a PersistentVolumeClaim.
  existingClaim: ""
  keep: 7
  activeDeadlineSeconds: 21600
  # For AWS_* and RAFTOS_BACKUP_PASSPHRASE, such as [{secretRef: {name: raftos-backup}}].
  extraEnvFrom: []
