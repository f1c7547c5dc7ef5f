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
        runAsUser: 10001 # the owner of /var/scratch and of the applications' files
        runAsGroup: 10001
        fsGroup: 10001 # for the Secret; it changes nothing in a hostPath
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: worker
          image: registry.example.com/garbagetruck:0.7.0
          args: [worker, scratch, --root=/var/scratch]
          env:
            - name: GARBAGETRUCK_ENDPOINTS
              value: "truck-0.truck-members.default.svc:7601,\
                truck-1.truck-members.default.svc:7601,\
                truck-2.truck-members.default.svc:7601"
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
        - { name: scratch, hostPath: { path: /var/scratch, type: Directory } }
        - { name: secrets, secret: { secretName: scratch-worker, defaultMode: 288 } } # 0440
