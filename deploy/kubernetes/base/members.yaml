# Stopping a pod or scaling down does not remove a member: use `raftos node remove`.
# Members find each other by DNS name, so pod addresses may change.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftos
  labels: &labels
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: member
spec:
  serviceName: raftos-members
  replicas: 3
  # OrderedReady would deadlock: no pod is ready without a quorum.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  updateStrategy:
    type: RollingUpdate
    # Without this, a pod that is deleted during a rollout returns with the old template.
    rollingUpdate: {partition: 0}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: raftos
      automountServiceAccountToken: false
      # Service links would add variables such as RAFTOS_PORT, which look like settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: raftos
          image: raftos:0.13.0
          args: [start]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTOS_SERVICE
              value: raftos-members.$(POD_NAMESPACE).svc
            - name: RAFTOS_ADVERTISE
              value: $(POD_NAME).$(RAFTOS_SERVICE)
            # The members that bootstrap the cluster. Do not change this list when scaling.
            - name: RAFTOS_SEEDS
              value: raftos-0.$(RAFTOS_SERVICE),raftos-1.$(RAFTOS_SERVICE),raftos-2.$(RAFTOS_SERVICE)
            # Distinguishes a new pod from a restarted container.
            - name: RAFTOS_INCARNATION
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            - name: RAFTOS_SECRET_FILE
              value: /etc/raftos/secret
            - name: RAFTOS_HOME
              value: /var/lib/raftos
            # A task here could read the secret. Agents run tasks: deploy/kubernetes/agents.
            - name: RAFTOS_TASKS
              value: "false"
          ports:
            - name: api
              containerPort: 4001
            - name: peers
              containerPort: 4002
          # Allow 30 minutes to replay a long journal.
          startupProbe:
            httpGet:
              path: /livez
              port: api
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet:
              path: /livez
              port: api
              scheme: HTTPS
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: api
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Load balancers stop sending requests here before the member stops serving.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          # Show the daemon's last error in `kubectl describe pod`.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # No CPU limit: a throttled leader misses heartbeats.
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            limits:
              memory: 1Gi
          volumeMounts:
            - name: data
              mountPath: /var/lib/raftos
            - name: secret
              mountPath: /etc/raftos
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: secret
          secret:
            secretName: raftos
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
