# One member per node: losing a node with two members would lose the quorum.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftos
spec:
  template:
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: raftos
                  app.kubernetes.io/instance: raftos
                  app.kubernetes.io/component: member
