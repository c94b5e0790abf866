# Three small members and an agent on one node, as in kind, minikube or k3s.
shareMachines: true
agents: true
resources:
  requests: {cpu: 50m, memory: 128Mi}
  limits: {memory: 1Gi}
