# One agent per node runs tasks. Agents hold neither replicated data nor the cluster secret.
# Apply this after the members have issued a token (docs/operations/kubernetes.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - agents.yaml
images:
  - name: raftos
    newName: raftos
    newTag: 0.13.0
