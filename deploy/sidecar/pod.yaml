# A side container holds the pod's lease, and the program needs no change. See docs/operations/deploy/sidecar.md.
apiVersion: v1
kind: Pod
metadata:
  name: render
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 60
  automountServiceAccountToken: false
  enableServiceLinks: false
  # The nodes' user. No fsGroup: it would change the group of the uploads.
  # On OpenShift, remove runAsUser and runAsGroup: it gives all pods of a project the same user.
  securityContext: { runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, seccompProfile: { type: RuntimeDefault } }
  initContainers:
    - name: lease
      restartPolicy: Always # starts before the program, and stops after it
      image: registry.example.com/garbagetruck:0.9.0
      args:
        - lease
        - exec
        - renders/$(POD_UID)
        - --holder=app-$(POD_UID)
        - --cleanup=file:path=/srv/uploads/$(POD_UID).tmp
        - --ttl=30s
        - --grace=10m # if this container crashes, the program runs on, and the restart may take five minutes
        - --
        - sleep
        - infinity
      envFrom:
        - configMapRef: { name: truck-client } # the nodes' addresses
      env:
        - { name: POD_UID, valueFrom: { fieldRef: { fieldPath: metadata.uid } } }
        - { name: GARBAGETRUCK_TLS_AUTHORITY, value: /etc/secrets/api-ca.pem }
        - { name: GARBAGETRUCK_TOKEN_FILE, value: /etc/secrets/app.token }
      # The program starts once `sleep` runs, and so the lease is held. A marker file would outlast a restart.
      startupProbe:
        exec: { command: [sh, -c, "grep -qsx sleep /proc/[0-9]*/comm"] }
        periodSeconds: 1
        failureThreshold: 60
      resources:
        requests: { cpu: 10m, memory: 96Mi }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
        readOnlyRootFilesystem: true
      volumeMounts:
        - { name: secrets, mountPath: /etc/secrets, readOnly: true }
  containers:
    - name: program
      image: registry.example.com/render:1.0.0
      command: [render]
      args: [--scratch, /srv/uploads/$(POD_UID).tmp]
      env:
        - { name: POD_UID, valueFrom: { fieldRef: { fieldPath: metadata.uid } } }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: uploads, mountPath: /srv/uploads }
  volumes:
    - { name: secrets, secret: { secretName: truck-app } }
    - { name: uploads, persistentVolumeClaim: { claimName: uploads } }
