{{- if and .Values.found .Release.IsUpgrade }}
{{- fail "found=true is for the first installation only; upgrade with --set found=false" }}
{{- end }}

{{- define "garbagetruck.container" -}}
{{- $repository := required "image.repository is missing; see docs/deploy/image.md" .Values.image.repository -}}
image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
env:
  - { name: GARBAGETRUCK_NODE_ID, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: GARBAGETRUCK_RAFT_TLS_CERTIFICATE, value: /etc/secrets/$(GARBAGETRUCK_NODE_ID).pem }
  - { name: GARBAGETRUCK_RAFT_TLS_KEY, value: /etc/secrets/$(GARBAGETRUCK_NODE_ID).key }
  - { name: GARBAGETRUCK_RAFT_TLS_AUTHORITY, value: /etc/secrets/ca.pem }
  {{- with .Values.env }}{{ toYaml . | nindent 2 }}{{ end }}
volumeMounts:
  - { name: data, mountPath: /var/lib/garbagetruck }
  - { name: config, mountPath: /etc/garbagetruck, readOnly: true }
  - { name: secrets, mountPath: /etc/secrets, readOnly: true }
  {{- with .Values.volumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
  readOnlyRootFilesystem: true
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "garbagetruck.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}-members
  # No pod is ready without a majority, so none may wait for another to start.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "garbagetruck.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "garbagetruck.labels" . | nindent 8 }}
      annotations:
        # A change of `config` restarts the pods. A change of `replicas` does not.
        checksum/config: {{ sha256sum .Values.config | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      terminationGracePeriodSeconds: 60
      # Their variables could be taken for settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      serviceAccountName: {{ .Values.serviceAccountName }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      {{- with .Values.antiAffinityKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{- include "garbagetruck.labels" $ | nindent 18 }}
      {{- end }}
      {{- if .Values.found }}
      initContainers:
        - name: found
          args: [serve, --bootstrap, --init-only]
          {{- include "garbagetruck.container" . | nindent 10 }}
      {{- end }}
      containers:
        - name: node
          # On an empty volume the node waits for `garbagetruck member add`.
          args: [serve, --join]
          {{- include "garbagetruck.container" . | nindent 10 }}
          ports:
            - { name: http, containerPort: 7201 }
            - { name: raft, containerPort: 7301 }
            - { name: peer, containerPort: 7501 }
            - { name: api, containerPort: 7601 }
          # Ten minutes to load the snapshot and replay the log.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
      volumes:
        - name: config
          configMap:
            name: {{ .Release.Name }}
        - name: secrets
          secret:
            secretName: {{ .Values.secret | default .Release.Name }}
            defaultMode: 288 # 0440
        {{- with .Values.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
