# Members of one cluster. Apply an overlay, not this: `kubectl apply -k deploy/kubernetes/overlays/production`.
# docs/operations/kubernetes.md says what has to be there before: one secret.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - policies.yaml
  - members.yaml
