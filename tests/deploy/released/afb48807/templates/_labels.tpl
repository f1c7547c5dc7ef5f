{{- define "garbagetruck.labels" -}}
app.kubernetes.io/name: garbagetruck
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
