# Three members on three machines, in different zones if there are any. Set the image to that of your registry.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
images:
  - name: raftos
    newName: raftos
    newTag: 0.2.0
# Before less, `raftos node remove`.
replicas:
  - name: raftos
    count: 3
patches:
  - path: members.yaml
