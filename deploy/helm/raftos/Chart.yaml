apiVersion: v2
name: raftos
description: "One small daemon per machine: a Raft-replicated cluster state you can trust"
type: application
version: 0.13.0
appVersion: 0.13.0
kubeVersion: ">=1.30.0-0"
annotations:
  # The default of image.repository, which a release replaces. `helm upgrade --reuse-values` would ignore it in values.yaml.
  imageRepository: raftos
