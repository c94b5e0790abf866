# Three members on three nodes, spread over zones where possible. Set the image to the one in your registry.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
images:
  - name: raftos
    newName: raftos
    newTag: 0.13.0
# Run `raftos node remove` before scaling down.
replicas:
  - name: raftos
    count: 3
patches:
  - path: members.yaml
  # Remove this patch if members have to share a node (docs/operations/kubernetes.md#placement).
  - path: anti-affinity.yaml
