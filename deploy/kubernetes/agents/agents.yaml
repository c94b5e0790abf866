apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: raftos-agent
  labels: &labels
    app.kubernetes.io/name: raftos
    app.kubernetes.io/instance: raftos
    app.kubernetes.io/component: agent
spec:
  minReadySeconds: 5
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: raftos
      automountServiceAccountToken: false
      enableServiceLinks: false
      # RAFTOS_DRAIN_TIMEOUT_S, 10 s for tasks to stop, 300 s for jobs to upload their checkpoints, and 30 s to exit.
      terminationGracePeriodSeconds: 400
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: agent
          image: raftos:0.13.0
          args: [start, --agent]
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTOS_ENDPOINTS
              value: https://raftos.$(POD_NAMESPACE).svc:4001
            - name: RAFTOS_TOKEN_FILE
              value: /etc/raftos/token
            - name: RAFTOS_HOME
              value: /var/lib/raftos
            # Use the Kubernetes node name in `raftos node ls`.
            - name: RAFTOS_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: RAFTOS_DRAIN_TIMEOUT_S
              value: "60"
            - name: POD_MEMORY
              valueFrom:
                resourceFieldRef: {resource: requests.memory, divisor: "1"}
            - name: RAFTOS_RESOURCES
              value: memory=$(POD_MEMORY)
          # The image sets this variable. In an image that does not, an agent always counts as ready.
          readinessProbe:
            exec:
              command: [sh, -c, 'test -e "${RAFTOS_READY_FILE:-/}"']
            periodSeconds: 3
            timeoutSeconds: 3
          # The kubelet creates this directory writable only by root.
          lifecycle:
            postStart:
              exec:
                command: [sh, -c, "test ! -O /var/tmp || chmod 1777 /var/tmp"]
          terminationMessagePolicy: FallbackToLogsOnError
          # The agent needs root to run tasks as other users, who cannot read the token.
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add: [CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID, SETUID]
          # Tasks share this container, and running out of memory can kill all of them. The agent offers
          # them the memory that it requests: docs/operations/kubernetes.md#agents.
          resources:
            requests:
              cpu: 100m
              memory: 1Gi
          volumeMounts:
            - name: data
              mountPath: /var/lib/raftos
              subPathExpr: $(POD_NAMESPACE)/raftos
            - name: token
              mountPath: /etc/raftos
              readOnly: true
            - name: data
              mountPath: /var/tmp
              subPathExpr: $(POD_NAMESPACE)/raftos/tmp
            - name: tmp
              mountPath: /tmp
            - name: raftos-shm
              mountPath: /dev/shm
      volumes:
        # The agent's identity and its users' homes, per cluster. The namespace must allow `hostPath`.
        - name: data
          hostPath:
            path: /var/lib/raftos-agent
            type: DirectoryOrCreate
        - name: token
          secret:
            secretName: raftos-agent
            defaultMode: 0400
        - name: tmp
          emptyDir: {}
        # The default of 64 MiB is too small for PyTorch's data loaders.
        - name: raftos-shm
          emptyDir: {medium: Memory}
