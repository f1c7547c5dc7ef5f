apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "garbagetruck.labels" . | nindent 4 }}
data:
  node.toml: |
    [node]
    data_dir = "/var/lib/garbagetruck/node"
    api = "127.0.0.1:7101"
    http = "0.0.0.0:7201"
    raft = "0.0.0.0:7301"
    peer = "0.0.0.0:7501"

    [api_tls]
    {{- /* No lease may depend on a cluster whose pods would still found it again. */}}
    listen = "{{ ternary "127.0.0.1" "0.0.0.0" .Values.found }}:7601"
    certificate = "/etc/secrets/api-{{ .Release.Name }}.pem"
    key = "/etc/secrets/api-{{ .Release.Name }}.key"

    [access]
    mode = "enforce"
    grants = "/etc/secrets/grants.toml"

    [console]
    tls = true

    [cluster]
    id = "{{ .Release.Name }}"
    {{- range until (int .Values.replicas) }}
    {{- $id := printf "%s-%d" $.Release.Name . }}
    {{- $host := printf "%s.%s-members.%s.svc.%s" $id $.Release.Name $.Release.Namespace $.Values.clusterDomain }}

    [[cluster.members]]
    id = "{{ $id }}"
    api = "{{ $host }}:7101"
    http = "{{ $host }}:7201"
    raft = "{{ $host }}:7301"
    peer = "{{ $host }}:7501"
    {{- end }}
    {{- .Values.config | nindent 4 }}
