# Agents run the tasks: one on each machine of Kubernetes. They are no members, keep no data of the cluster and never
# see its secret. Apply it once the members run, as the token comes from them (docs/operations/kubernetes.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - agents.yaml
images:
  - name: raftos
    newName: raftos
    newTag: 0.2.0
