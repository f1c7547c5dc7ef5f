# A program that leases a folder on its host's scratch disk. See docs/operations/deploy/scratch-disk.md.
apiVersion: v1
kind: Pod
metadata:
  name: render
spec:
  restartPolicy: OnFailure # on a new host, `run` fails until the worker has stored the host id
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: program
      image: registry.example.com/render:1.0.0 # with garbagetruck installed
      command: [garbagetruck]
      args: [run, --dir=/var/scratch, --ttl=15m, --, render] # TMPDIR is the leased folder
      env:
        - name: GARBAGETRUCK_ENDPOINTS
          value: "truck-0.truck-members.default.svc:7601,\
            truck-1.truck-members.default.svc:7601,\
            truck-2.truck-members.default.svc:7601"
        - { name: GARBAGETRUCK_TLS_AUTHORITY, value: /etc/secrets/api-ca.pem }
        - { name: GARBAGETRUCK_TOKEN_FILE, value: /etc/secrets/render.token }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
        readOnlyRootFilesystem: true
      volumeMounts:
        - { name: scratch, mountPath: /var/scratch }
        - { name: secrets, mountPath: /etc/secrets, readOnly: true }
  volumes:
    - { name: scratch, hostPath: { path: /var/scratch, type: Directory } }
    - { name: secrets, secret: { secretName: render, defaultMode: 288 } } # 0440
