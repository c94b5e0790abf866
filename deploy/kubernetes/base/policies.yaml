# Evict at most one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftos
  labels: &labels
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: member
spec:
  maxUnavailable: 1
  selector:
    matchLabels: *labels
---
# Any client may reach the API port. Only members may reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftos
  labels: &labels
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: member
spec:
  podSelector:
    matchLabels: *labels
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: api
    - from:
        - podSelector:
            matchLabels: *labels
      ports:
        - port: peers
---
# Members do not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: raftos
  labels:
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: member
automountServiceAccountToken: false
