# The members of one cluster. Create the secret (docs/operations/kubernetes.md), then apply an overlay:
# `kubectl apply -k deploy/kubernetes/overlays/production`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - policies.yaml
  - members.yaml
