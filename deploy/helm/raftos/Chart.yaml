apiVersion: v2
name: raftos
description: "A Raft-replicated cluster that runs tasks, and stores files, chat messages and keys"
type: application
version: 0.13.0
appVersion: 0.13.0
kubeVersion: ">=1.30.0-0"
annotations:
  # The default of image.repository, which a release replaces. `helm upgrade --reuse-values` would ignore it in values.yaml.
  imageRepository: raftos
