# A side container holds the pod's lease, and the program needs no change. See docs/operations/deploy/sidecar.md.
apiVersion: v1
kind: Pod
metadata:
  name: render
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 60
  enableServiceLinks: false
  # No fsGroup: it would change the group of the uploads.
  securityContext: { runAsNonRoot: true, runAsUser: 10001, seccompProfile: { type: RuntimeDefault } }
  initContainers:
    - name: lease
      restartPolicy: Always # starts before the program, and stops after it
      image: registry.example.com/garbagetruck:0.7.0
      args:
        - lease
        - exec
        - renders/$(POD_UID)
        - --holder=app-$(POD_UID)
        - --cleanup=file:path=$(POD_UID).tmp
        - --ttl=30s
        - --resume # goes on through an outage of the cluster
        - --grace=10m # Kubernetes may wait five minutes before it restarts this container
        - --
        - sh
        - -c
        - touch /run/lease/held && exec sleep infinity
      env:
        - { name: POD_UID, valueFrom: { fieldRef: { fieldPath: metadata.uid } } }
        - name: GARBAGETRUCK_ENDPOINTS
          value: "truck-0.truck-members.default.svc:7601,\
            truck-1.truck-members.default.svc:7601,\
            truck-2.truck-members.default.svc:7601"
        - { name: GARBAGETRUCK_TLS_AUTHORITY, value: /etc/secrets/api-ca.pem }
        - { name: GARBAGETRUCK_TOKEN_FILE, value: /etc/secrets/app.token }
      startupProbe: # the program starts once the lease is held
        exec: { command: [test, -e, /run/lease/held] }
        periodSeconds: 1
        failureThreshold: 60
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
        readOnlyRootFilesystem: true
      volumeMounts:
        - { name: lease, mountPath: /run/lease }
        - { name: secrets, mountPath: /etc/secrets, readOnly: true }
  containers:
    - name: program
      image: registry.example.com/render:1.0.0
      args: [--scratch, /srv/uploads/$(POD_UID).tmp]
      env:
        - { name: POD_UID, valueFrom: { fieldRef: { fieldPath: metadata.uid } } }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: uploads, mountPath: /srv/uploads }
  volumes:
    - { name: lease, emptyDir: {} }
    - { name: secrets, secret: { secretName: app } }
    - { name: uploads, persistentVolumeClaim: { claimName: uploads } }
