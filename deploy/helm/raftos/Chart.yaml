apiVersion: v2
name: raftos
description: "One small daemon per machine: a Raft-replicated cluster state you can trust"
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.30.0-0"
