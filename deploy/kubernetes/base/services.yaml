# DNS names for the members, which must resolve before the pods are ready.
# Certificates cover this service, and its name without `-members`.
apiVersion: v1
kind: Service
metadata:
  name: raftos-members
  labels: &labels
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: member
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - name: api
      port: 4001
      targetPort: api
    - name: peers
      port: 4002
      targetPort: peers
---
# The address for clients: any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: raftos
  labels: &labels
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: member
spec:
  selector: *labels
  ports:
    - name: api
      port: 4001
      targetPort: api
