{{- define "garbagetruck.monitoringMetadata" -}}
name: {{ .Release.Name }}
namespace: {{ quote .Release.Namespace }}
labels:
  {{- include "garbagetruck.labels" . | nindent 2 }}
  {{- with .Values.monitoring.labels }}
  {{- include "garbagetruck.texts" (list "monitoring.labels" .) | nindent 2 }}
  {{- end }}
{{- end }}

{{- if (.Values.monitoring).podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "garbagetruck.monitoringMetadata" . | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "garbagetruck.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      scheme: https
      authorization:
        credentials: { name: {{ .Release.Name }}-monitor, key: monitor.token }
      tlsConfig:
        ca:
          secret: { name: {{ .Release.Name }}-monitor, key: api-ca.pem }
        # Prometheus connects to a pod's address, which is in no certificate.
        serverName: {{ .Release.Name }}.{{ .Release.Namespace }}.svc
      # The metrics' label `namespace` is a namespace of GarbageTruck. OpenShift overrides this setting, and
      # renames that label to `exported_namespace`. The alerts and the dashboard take either.
      honorLabels: true
      relabelings:
        # The alerts group by job, and find a dead node by the word `garbagetruck` in it.
        - { action: replace, targetLabel: job, replacement: garbagetruck/{{ .Release.Namespace }}/{{ .Release.Name }} }
        # A pod's address changes at each restart, and its name does not.
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}

{{- if (.Values.monitoring).prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "garbagetruck.monitoringMetadata" . | nindent 2 }}
spec: {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
