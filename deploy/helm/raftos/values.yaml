# Unknown and contradictory values are rejected. docs/operations/helm.md explains the values.

# The name of the StatefulSet, and the prefix of all other names. Default: the release's name.
# Set it when this chart is a dependency. It cannot be changed later.
fullnameOverride: ""

# A Secret whose key `secret` has the cluster secret. By default, a Job creates the Secret NAME if it is missing.
existingSecret: ""

# A string such as registry.example/raftos:0.13.0, or a map. Left unset so that Helm merges either form.
# image:
#   repository: ""   # default: imageRepository in Chart.yaml
#   tag: ""          # default: the chart's appVersion, so that a newer chart upgrades raftos
#   digest: ""
#   pullPolicy: IfNotPresent
imagePullSecrets: []

# Labels of every rendered object and pod.
commonLabels: {}

# 1, 3 or 5, or 0 to pause. With `safeRollout`, lowering it removes those members.
replicas: 3

# Jobs that remove the members beyond `replicas`, reject a restart while no member may stop, and update the pods
# of a cluster without a quorum.
safeRollout:
  # By default, they run unless they would be the first Jobs of this release that need a Role.
  enabled: null
  # The code from a rejection, which allows that one change.
  override: ""
  # Treat every change as a restart. Set it if a post-renderer patches the members, which the Jobs cannot see.
  assumeRestart: false

updateStrategy:
  # With OnDelete, a change reaches a member when you delete its pod: docs/operations/kubernetes.md#repair-a-member.
  type: RollingUpdate

# Each application's grants. A Job fills the Secret NAME-app-APPLICATION with `token`, `endpoints` and `ca.pem`.
# An application that you delete here loses its access.
# applications:
#   shop:
#     read: [files:/catalog]
#     write: [kv:shop/]
applications: {}

# AlwaysAllow lets a node drain evict members that are not ready, as all are without a quorum.
unhealthyPodEvictionPolicy: ""

# To change the size later, see docs/operations/kubernetes.md#grow-the-volumes.
storage:
  size: 50Gi
  # Empty for the default storage class.
  class: ""

# A second claim for each member, for file contents that are rarely read.
coldStorage:
  enabled: false
  size: 500Gi
  class: ""
  # Such as 7d. Default: 30d.
  after: ""

# The backup that a new cluster starts from. It cannot be added or changed while the members have claims.
restoreFrom:
  # s3://BUCKET/PREFIX, or a path in `extraVolumeMounts`.
  target: ""
  # Default: the newest complete backup.
  id: ""
  # Start no task, trigger or service. By default, only a drill is paused: a restore without `existingSecret`.
  paused: null
  # Allow members without an encryption key, although the backup is of an encrypted cluster.
  plaintext: false
  # A Secret with AWS_* and RAFTOS_BACKUP_PASSPHRASE.
  secretName: ""

resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 2Gi

# Allow several members on one node. Losing that node can then lose the quorum.
shareMachines: false
# Replaces the members' preferred spread over nodes and zones; `gateway` has the same key. `labelSelector` is optional.
topologySpreadConstraints: []

# The members' initialDelaySeconds, periodSeconds, timeoutSeconds and failureThreshold.
# A start may take as long as it makes progress. By default, a member that does not respond for a minute is restarted.
startupProbe: {}
livenessProbe: {}
readinessProbe: {}

# Pod settings of the members. `agent`, `backup` and `gateway` accept the same keys, and `resources`.
nodeSelector: {}
tolerations: []
# Added to the chart's anti-affinity.
affinity: {}
priorityClassName: ""
runtimeClassName: ""
podAnnotations: {}
podLabels: {}
initContainers: []
# Sidecars. In `backup`, whose pod must end, use `initContainers` with `restartPolicy: Always` instead.
extraContainers: []
extraVolumes: []
extraVolumeMounts: []
# With `annotations` or a `name`, these pods get an account of their own. `create: false` uses an existing one.
serviceAccount: {}
# Settings (docs/configuration.md), such as [{name: RAFTOS_LOG_LEVEL, value: debug}].
extraEnv: []
extraEnvFrom: []
# Each key replaces the chart's default for it, and null removes it. By default, members run as
# user, group and fsGroup 10001, with a read-only root file system and no capabilities.
podSecurityContext: {}
securityContext: {}

# Set no user, group or fsGroup, so that OpenShift assigns them. Agents still run as root.
openshift:
  enabled: false

# The clients' service. Also accepts clusterIP, nodePort, externalTrafficPolicy, loadBalancerClass and
# loadBalancerSourceRanges.
service:
  # ClusterIP, NodePort or LoadBalancer.
  # type: ClusterIP
  annotations: {}
  # More names and addresses for the members' certificates.
  hosts: []

# The members serve only HTTPS, and the CLI and SDK need the controller to pass TLS through.
ingress:
  enabled: false
  className: ""
  annotations: {}
  # Also added to the members' certificates.
  hosts: []
  tls: []

# Your own certificate, which the members serve under these DNS names.
certificate:
  names: []
  # A Secret with `tls.crt` and `tls.key`. Default with `issuerRef`: NAME-tls.
  secretName: ""
  # Have cert-manager issue it, such as {name: company, kind: ClusterIssuer}.
  issuerRef: {}
  # The subject, for issuers that require one. Usually one of `names`.
  commonName: ""

networkPolicy:
  enabled: true
  # The peers that may reach the client ports, besides the chart's own pods. Empty admits all.
  from: []
  # For a namespace that denies by default: let the chart's pods reach each other and DNS, and nothing else.
  egress:
    enabled: false
    # The Jobs' rule for the Kubernetes API, with `to` and `ports`. Default: ports 443, 6443 and 8443 of any address.
    apiServer: {}
    # The members' rules for the receivers in `alarms`, which need one, such as [{ports: [{port: 443}]}].
    alarmRules: []
    # More rules for all pods, such as for S3 or for what tasks download.
    extraRules: []

# Service discovery over DNS, on port 53 of the service NAME-dns. It has no authentication.
dns:
  enabled: false
  service: {}
  # NAME-dns-all, which also answers without a quorum.
  fallbackService: {}

# HAProxy with the routes of raftos services, on port 80 of the service NAME-gateway.
gateway:
  enabled: false
  replicas: 2
  # `user` to reach services that have mutual TLS, which gives its token the policy `unrestricted`.
  role: viewer
  service: {}

# `resources`, `podAnnotations` and `podLabels` of the Jobs for the secret, the tokens and rollouts.
setup: {}

# Serve the etcd API, and add its port to both services and the network policy.
etcd:
  enabled: false
  port: 2379
  # Accept the certificates of `raftos token create --certificate`, and reject clients that present any other.
  clientCertificates: false

# Run an agent on every node. Agents run as root.
agents: false
# Pod settings of the agents, and optionally their own `image`.
agent:
  # A Secret whose key `token` has an agent token. By default NAME-agent if it exists; else a Job creates a token.
  existingSecret: ""
  # The volume for users' homes: hostPath (default: /var/lib/raftos-agent), emptyDir or ephemeral.
  # The Pod Security level `baseline` forbids hostPath. With {emptyDir: {}}, homes are deleted with the pod.
  dataVolume: {}
  # How long a stopping agent waits for its tasks to end and its service instances to move.
  drainSeconds: 60
  # Tasks share the agent's container. It offers them the memory that it requests.
  resources:
    requests:
      cpu: 100m
      memory: 1Gi

# The members' receivers. Their URLs are secrets, so each value names a Secret with the key `url`.
alarms:
  # Gets a POST when an alarm begins and when it ends, such as an incoming webhook of Slack or Mattermost.
  webhookSecret: ""
  # Is requested each minute while there is no alarm, such as a check at healthchecks.io.
  heartbeatSecret: ""

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  # A secret with the keys `token` and `ca.pem`. Default: NAME-metrics.
  secretName: ""
  interval: 30s
  labels: {}

# The alert rules, for the Prometheus Operator.
prometheusRule:
  enabled: false
  labels: {}
  # Cover only the ServiceMonitor's job, raftos/NAMESPACE/NAME, instead of every cluster that Prometheus scrapes.
  releaseOnly: false
  # More labels for each alert, such as {team: shop}. Needs `releaseOnly`.
  alertLabels: {}

# The dashboard as a ConfigMap, for Grafana's sidecar.
grafanaDashboard:
  enabled: false
  # Default: {grafana_dashboard: "1"}.
  labels: {}
  annotations: {}

# A pod for `helm test`, which runs `raftos status --check` through the clients' service.
test:
  enabled: false

# A CronJob that runs `raftos backup create`, then `prune`. Set either `target` or `existingClaim`.
backup:
  enabled: false
  schedule: "0 3 * * *"
  # s3://BUCKET/PREFIX
  target: ""
  # The name of a PersistentVolumeClaim.
  existingClaim: ""
  # Add to a target that has only other clusters' backups, as after a reinstall. Only the first backup needs it.
  sharedTarget: false
  # Allow a new target without a passphrase, although the members are encrypted.
  plaintext: false
  # Raise BACKUP_OVERDUE if no backup completes for this long, such as 36h; 0 for never.
  # By default, it follows `schedule`, unless you have set an age with `raftos backup status`.
  maxAge: ""
  # Keep the newest backups, and the newest of each of that many days, weeks and months.
  keep: 7
  keepDaily: 0
  keepWeekly: 0
  keepMonthly: 0
  # 0 for no limit. The next run reuses the file contents that an interrupted one has copied.
  activeDeadlineSeconds: 21600
  # For AWS_* and RAFTOS_BACKUP_PASSPHRASE, such as [{secretRef: {name: raftos-backup}}].
  extraEnvFrom: []
