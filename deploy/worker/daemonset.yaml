# One worker on each host cleans the leased files in its /var/scratch. See docs/operations/deploy/scratch-disk.md.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: scratch-worker
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: scratch-worker }
  template:
    metadata:
      labels: { app.kubernetes.io/name: scratch-worker }
    spec:
      tolerations: [{ operator: Exists }] # run on every host, even one that is short of disk
      terminationGracePeriodSeconds: 45 # above the handler's attempt_timeout, plus 10 s
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000 # the owner of /var/scratch and of the applications' files
        runAsGroup: 1000
        fsGroup: 1000 # for the Secret; it changes nothing in a hostPath
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        # Kubernetes creates a missing folder for root. This gives it to the user above, but only while it is empty.
        - name: prepare
          image: registry.example.com/garbagetruck:0.9.0
          command: [python3, -I, -m, garbagetruck.cli.processes.worker_pod, give, /var/scratch, "1000:1000"]
          resources:
            requests: { cpu: 10m, memory: 96Mi }
            limits: { memory: 256Mi }
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL], add: [CHOWN] }
            readOnlyRootFilesystem: true
          volumeMounts:
            - { name: scratch, mountPath: /var/scratch }
      containers:
        - name: worker
          image: registry.example.com/garbagetruck:0.9.0
          # A folder that has no host id gets one that begins with the node's name. Then the worker starts.
          command:
            - sh
            - -ec
            - |
              python3 -I -m garbagetruck.cli.processes.worker_pod name /var/scratch scratch "$NODE_NAME"
              exec garbagetruck "$@"
            - sh
          args: [worker, scratch, --root=/var/scratch]
          envFrom:
            - configMapRef: { name: truck-client } # the nodes' addresses
          env:
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: GARBAGETRUCK_TLS_AUTHORITY, value: /etc/secrets/api-ca.pem }
            - { name: GARBAGETRUCK_TOKEN_FILE, value: /etc/secrets/scratch-worker.token }
          resources:
            requests: { cpu: 10m, memory: 96Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            readOnlyRootFilesystem: true
          volumeMounts:
            # With this propagation the worker notices when the host mounts another disk there.
            - { name: scratch, mountPath: /var/scratch, mountPropagation: HostToContainer }
            - { name: secrets, mountPath: /etc/secrets, readOnly: true }
      volumes:
        - { name: scratch, hostPath: { path: /var/scratch, type: DirectoryOrCreate } }
        - { name: secrets, secret: { secretName: scratch-worker, defaultMode: 288 } } # 0440
