{{- /* `kubectl apply` and Argo CD compare a claim template, a `fieldRef` and a volume's `sources` as a whole. So these
       spell out every default that Kubernetes would add. */}}

{{- define "garbagetruck.container" -}}
image: {{ include "garbagetruck.image" . | quote }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
  readOnlyRootFilesystem: true
env:
  - { name: GARBAGETRUCK_NODE_ID, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: metadata.name } } }
  {{- if (.Values.tls).nodeSecret }}
  - { name: GARBAGETRUCK_RAFT_TLS_CERTIFICATE, value: /etc/tls/node/tls.crt }
  - { name: GARBAGETRUCK_RAFT_TLS_KEY, value: /etc/tls/node/tls.key }
  - { name: GARBAGETRUCK_RAFT_TLS_AUTHORITY, value: /etc/tls/node/ca.crt }
  {{- else }}
  - { name: GARBAGETRUCK_RAFT_TLS_CERTIFICATE, value: /etc/secrets/$(GARBAGETRUCK_NODE_ID).pem }
  - { name: GARBAGETRUCK_RAFT_TLS_KEY, value: /etc/secrets/$(GARBAGETRUCK_NODE_ID).key }
  - { name: GARBAGETRUCK_RAFT_TLS_AUTHORITY, value: /etc/secrets/ca.pem }
  {{- end }}
  {{- with .Values.env }}{{ toYaml . | nindent 2 }}{{ end }}
volumeMounts:
  - { name: data, mountPath: /var/lib/garbagetruck }
  - { name: config, mountPath: /etc/garbagetruck, readOnly: true }
  - { name: secrets, mountPath: /etc/secrets, readOnly: true }
  {{- range $use := list "node" "api" }}
  {{- if get ($.Values.tls | default dict) (print $use "Secret") }}
  - { name: tls-{{ $use }}, mountPath: /etc/tls/{{ $use }}, readOnly: true }
  {{- end }}
  {{- end }}
  {{- with .Values.volumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- /* Gives the files of `previousUser` to the pod's user. Files in a root come and go meanwhile, so an error there does
       not stop the pod. The node reports a root that it cannot clean. */}}
{{- define "garbagetruck.changeOwner" -}}
{{- $user := (include "garbagetruck.podSecurityContext" . | fromJson).runAsUser }}
{{- $user = required "previousUser needs podSecurityContext.runAsUser, the new owner" $user | int64 }}
{{- $chown := printf "chown --recursive --from=%s %d" (include "garbagetruck.previousUser" .) $user -}}
image: {{ include "garbagetruck.image" . | quote }}
resources: {{ toJson .Values.resources }}
command:
  - sh
  - -ec
  - {{ $chown }} /var/lib/garbagetruck; for root; do {{ $chown }} "$root" || true; done
  - change-owner
  {{- range .Values.volumeMounts }}
  {{- if not .readOnly }}
  - {{ quote .mountPath }}
  {{- end }}
  {{- end }}
securityContext:
  runAsNonRoot: false
  runAsUser: 0
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL], add: [CHOWN, DAC_OVERRIDE] }
  readOnlyRootFilesystem: true
volumeMounts:
  - { name: data, mountPath: /var/lib/garbagetruck }
  {{- with .Values.volumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- /* Kubernetes takes a container with `restartPolicy: Always` as a sidecar only among the init containers. */}}
{{- $sidecars := list }}
{{- $others := list }}
{{- range .Values.extraContainers }}
{{- if not (and (kindIs "map" .) .name .image) }}
{{- fail "extraContainers must be a list of containers; give each a name and an image" }}
{{- else if has .name (list "node" "found" "change-owner") }}
{{- fail (printf "extraContainers has the name %s, which the chart uses itself; choose another" .name) }}
{{- else if eq (toString .restartPolicy) "Always" }}
{{- $sidecars = append $sidecars . }}
{{- else }}
{{- $others = append $others . }}
{{- end }}
{{- end }}

{{- range $key, $_ := include "garbagetruck.labels" . | fromYaml }}
{{- if hasKey ($.Values.podLabels | default dict) $key }}
{{- fail (printf "podLabels has %s, by which the chart finds its pods; remove it" $key) }}
{{- end }}
{{- end }}

{{- $security := include "garbagetruck.podSecurityContext" . }}
{{- /* 0440; or 0444, because without an fsGroup the files belong to root. */}}
{{- $secretMode := ternary 288 292 (hasKey (fromJson $security) "fsGroup") }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "garbagetruck.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}-members
  # No pod is ready without a majority, so none may wait for another to start.
  podManagementPolicy: Parallel
  # Without a partition, Kubernetes may create a deleted pod again with the values from before the upgrade.
  updateStrategy: { type: RollingUpdate, rollingUpdate: { partition: 0 } }
  {{- $noWait := "minReadySeconds is missing; do not set it to null, and pass your values file instead of --reuse-values" }}
  minReadySeconds: {{ required $noWait .Values.minReadySeconds | int }}
  selector:
    matchLabels: {{- include "garbagetruck.labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "garbagetruck.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ include "garbagetruck.texts" (list "podLabels" .) | nindent 8 }}{{ end }}
      annotations:
        # A change of handlers, `replicas`, `found`, `restoring` or `incarnation` restarts no pod.
        checksum/config: {{ include "garbagetruck.readAtStart" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- include "garbagetruck.texts" (list "podAnnotations" .) | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: 60
      # Their variables could be taken for settings.
      enableServiceLinks: false
      automountServiceAccountToken: {{ (.Values.serviceAccount).mountToken | default false }}
      serviceAccountName: {{ include "garbagetruck.account" . | quote }}
      {{- /* Kubernetes does not store what is empty, so each `kubectl apply` would send it again. */}}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      securityContext: {{ $security }}
      {{- with .Values.antiAffinityKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{- include "garbagetruck.labels" $ | nindent 18 }}
      {{- end }}
      initContainers:
        {{- if include "garbagetruck.previousUser" . }}
        - name: change-owner
          {{- include "garbagetruck.changeOwner" . | nindent 10 }}
        {{- end }}
        {{- /* A restore runs in `found`, and may need a database's proxy. */}}
        {{- with $sidecars }}{{ toYaml . | nindent 8 }}{{ end }}
        - name: found
          command: [python3, /etc/garbagetruck/found.py]
          {{- include "garbagetruck.container" . | nindent 10 }}
            - { name: founding, mountPath: /run/founding, readOnly: true }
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
        {{- with $others }}{{ toYaml . | nindent 8 }}{{ end }}
      volumes:
        - name: config
          configMap:
            name: {{ .Release.Name }}
        - name: secrets
          secret:
            secretName: {{ include "garbagetruck.text" (list "secret" .Values.secret) | default .Release.Name | quote }}
            defaultMode: {{ $secretMode }}
        {{- range $use := list "node" "api" }}
        {{- with get ($.Values.tls | default dict) (print $use "Secret") }}
        - name: tls-{{ $use }}
          secret:
            secretName: {{ include "garbagetruck.text" (list (printf "tls.%sSecret" $use) .) | quote }}
            defaultMode: {{ $secretMode }}
        {{- end }}
        {{- end }}
        - name: founding
          projected:
            sources:
              - serviceAccountToken: { path: token, expirationSeconds: 3600 }
              - configMap: { name: kube-root-ca.crt }
              - configMap: { name: {{ .Release.Name }}-founders, optional: true }
              - downwardAPI:
                  items: [{ path: namespace, fieldRef: { apiVersion: v1, fieldPath: metadata.namespace } }]
        {{- with .Values.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        volumeMode: Filesystem
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ include "garbagetruck.text" (list "persistence.storageClass" .) | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
      status: { phase: Pending }
