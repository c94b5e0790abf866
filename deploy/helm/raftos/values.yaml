# These are all the settings. What the chart makes, and why, stands in deploy/kubernetes: with these values it makes
# the same as overlays/production. The secret has to be there before (docs/operations/kubernetes.md):
#   kubectl create secret generic raftos --from-literal=secret="$(openssl rand -hex 32)"

image: raftos:0.2.0

# 1, 3 or 5. Before less, `raftos node remove`.
replicas: 3

storage:
  size: 50Gi
  # The cluster's default if it is empty.
  class: ""

resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 2Gi

# Let several members share a machine; they are lost together then.
shareMachines: false

# Run tasks on every machine, once there is a secret `raftos-agent` with a token for them.
agents: false
