{{- /* `helm upgrade --reuse-values` leaves out the defaults of values that the earlier chart lacked. So every template
       must also work without the values that came after version 0.2. */}}

{{- define "garbagetruck.labels" -}}
app.kubernetes.io/name: garbagetruck
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- /* A value as text, from (list NAME VALUE). YAML reads 20260101 as a float, and has lost the last digit of 1.10. */}}
{{- define "garbagetruck.text" -}}
{{- $value := last . }}
{{- if kindIs "float64" $value }}
{{- if or (ne $value (floor $value)) (gt $value 9e15) }}
{{- fail (printf "%s was read as the number %v, which may not be what you wrote; put it in quotes" (first .) $value) }}
{{- end }}
{{- int64 $value }}
{{- else if not (kindIs "invalid" $value) }}
{{- $value }}
{{- end }}
{{- end }}

{{- define "garbagetruck.pods" -}}
{{- range until (int .Values.replicas) }}{{ if . }} {{ end }}{{ $.Release.Name }}-{{ . }}{{ end }}
{{- end }}

{{- /* The pods that may found, if they have not done so yet. An upgrade can only end the founding, never begin one. */}}
{{- define "garbagetruck.founders" -}}
{{- if and .Values.found .Release.IsInstall }}
{{- include "garbagetruck.pods" . }}
{{- else if .Values.found }}
{{- dig "data" "founders" "" (lookup "v1" "ConfigMap" .Release.Namespace .Release.Name) }}
{{- end }}
{{- end }}

{{- define "garbagetruck.account" -}}
{{- if (.Values.serviceAccount).create }}
{{- .Release.Name }}
{{- else }}
{{- include "garbagetruck.text" (list "serviceAccountName" .Values.serviceAccountName) | default "default" }}
{{- end }}
{{- end }}

{{- /* The settings that a node reads only at its start: all of `config` but its [handlers] tables. */}}
{{- define "garbagetruck.readAtStart" -}}
{{- $handlers := false }}
{{- range splitList "\n" (.Values.config | default "") }}
{{- if regexMatch `^\s*\[+\s*[A-Za-z]` . }}{{ $handlers = regexMatch `^\s*\[+\s*handlers\s*[.\]]` . }}{{ end }}
{{- if not (or $handlers (regexMatch `^\s*(#|$)` .)) }}{{ println . }}{{ end }}
{{- end }}
{{- range .Values.consoleHosts }}{{ println . }}{{ end }}
{{- .Values.clusterDomain }}
{{- end }}

{{- define "garbagetruck.podSecurityContext" -}}
{{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $before := dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001 "fsGroupChangePolicy" "OnRootMismatch" }}
{{- range $key, $value := ternary .Values.podSecurityContext $before (hasKey .Values "podSecurityContext") }}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $context $key $value }}{{ end }}
{{- end }}
{{- toJson $context }}
{{- end }}
