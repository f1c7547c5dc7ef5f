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

{{- /* The lines of labels or annotations, from (list NAME MAP). Kubernetes takes only text there. */}}
{{- define "garbagetruck.texts" -}}
{{- $texts := dict }}
{{- range $key, $value := last . }}
{{- $_ := set $texts $key (include "garbagetruck.text" (list (printf "%s.%s" (first $) $key) $value)) }}
{{- end }}
{{- toYaml $texts }}
{{- end }}

{{- define "garbagetruck.pods" -}}
{{- range until (int .Values.replicas) }}{{ if . }} {{ end }}{{ $.Release.Name }}-{{ . }}{{ end }}
{{- end }}

{{- define "garbagetruck.clusterId" -}}
{{- include "garbagetruck.text" (list "clusterId" .Values.clusterId) | default .Release.Name }}
{{- end }}

{{- define "garbagetruck.incarnation" -}}
{{- $incarnation := include "garbagetruck.text" (list "incarnation" .Values.incarnation) | default "1" }}
{{- if not (regexMatch `^[1-9][0-9]*$` $incarnation) }}
{{- fail (printf "incarnation is %q; write the number that the restore has reported" $incarnation) }}
{{- end }}
{{- $incarnation }}
{{- end }}

{{- /* Not empty during a restore, and ever after. */}}
{{- define "garbagetruck.isRestored" -}}
{{- if or .Values.restoring (ne (include "garbagetruck.incarnation" .) "1") }}true{{ end }}
{{- end }}

{{- /* Not empty if `found` is not set, but may be set later for the same pods. That is so for `helm template` and
       Argo CD, to which every rendering is an installation. They cannot look up the ConfigMap that every namespace
       has. */}}
{{- define "garbagetruck.mayFoundLater" -}}
{{- $isOnlyRendered := not (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt") }}
{{- $couldFound := and .Release.IsInstall (not (include "garbagetruck.isRestored" .)) }}
{{- if and $isOnlyRendered $couldFound (not .Values.found) }}true{{ end }}
{{- end }}

{{- /* The pods that may found, if they have not done so yet. Only an installation begins a founding. */}}
{{- define "garbagetruck.founders" -}}
{{- if include "garbagetruck.isRestored" . }}
{{- else if .Release.IsUpgrade }}
{{- include "garbagetruck.foundersAfterUpgrade" . }}
{{- else if .Values.found }}
{{- include "garbagetruck.pods" . }}
{{- end }}
{{- end }}

{{- /* An upgrade ends a founding only once that is complete, because it may be what corrects a failed installation.
       Until the first pod has founded, it may also correct `replicas`. */}}
{{- define "garbagetruck.foundersAfterUpgrade" -}}
{{- $namespace := .Release.Namespace }}
{{- with dig "data" "founders" "" (lookup "v1" "ConfigMap" $namespace .Release.Name) }}
{{- $founders := len (splitList " " .) }}
{{- $recorded := len (dig "data" dict (lookup "v1" "ConfigMap" $namespace (print $.Release.Name "-founders"))) }}
{{- $ready := include "garbagetruck.readyPods" $ | int }}
{{- $haveAllFounded := or (ge $recorded $founders) (ge $ready $founders) }}
{{- /* Only a ready pod shows that the cluster exists. Until then the nodes need `initialGraceMin`. */}}
{{- $isComplete := and $haveAllFounded $ready }}
{{- if not (or $recorded $ready) }}
{{- include "garbagetruck.pods" $ }}
{{- else if or $.Values.found (not $isComplete) }}
{{- . }}
{{- end }}
{{- end }}
{{- end }}

{{- /* How many pods were ready before this upgrade. */}}
{{- define "garbagetruck.readyPods" -}}
{{- dig "status" "readyReplicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name) }}
{{- end }}

{{- define "garbagetruck.endpoints" -}}
{{- range $number, $pod := splitList " " (include "garbagetruck.pods" .) }}
{{- if $number }},{{ end }}{{ $pod }}.{{ $.Release.Name }}-members.{{ $.Release.Namespace }}.svc:7601
{{- end }}
{{- end }}

{{- define "garbagetruck.image" -}}
{{- $repository := required "image.repository is missing; see docs/operations/deploy/image.md" .Values.image.repository }}
{{- $tag := include "garbagetruck.text" (list "image.tag" .Values.image.tag) }}
{{- $repository }}:{{ $tag | default .Chart.AppVersion }}
{{- end }}

{{- define "garbagetruck.previousUser" -}}
{{- $user := include "garbagetruck.text" (list "previousUser" .Values.previousUser) }}
{{- if not (regexMatch `^[0-9]*$` $user) }}
{{- fail (printf "previousUser is %q; write the number that podSecurityContext.runAsUser had before" $user) }}
{{- end }}
{{- $user }}
{{- end }}

{{- define "garbagetruck.account" -}}
{{- if (.Values.serviceAccount).create }}
{{- .Release.Name }}
{{- else }}
{{- include "garbagetruck.text" (list "serviceAccountName" .Values.serviceAccountName) | default "default" }}
{{- end }}
{{- end }}

{{- /* What counts only at a pod's start: all of `config` but its [handlers] tables, and the account's annotations, from
       which a cloud gives the pod its identity. */}}
{{- define "garbagetruck.readAtStart" -}}
{{- $handlers := false }}
{{- range splitList "\n" (.Values.config | default "") }}
{{- if regexMatch `^\s*\[+\s*[A-Za-z]` . }}{{ $handlers = regexMatch `^\s*\[+\s*handlers\s*[.\]]` . }}{{ end }}
{{- if not (or $handlers (regexMatch `^\s*(#|$)` .)) }}{{ println . }}{{ end }}
{{- end }}
{{- range .Values.consoleHosts }}{{ println . }}{{ end }}
{{- if (.Values.serviceAccount).create }}
{{- with .Values.serviceAccount.annotations }}{{ toJson . | println }}{{ end }}
{{- end }}
{{- .Values.clusterDomain }}
{{- end }}

{{- /* Helm removes a value that is null, so `podSecurityContext` may be missing. */}}
{{- define "garbagetruck.podSecurityContext" -}}
{{- $chosen := .Values.podSecurityContext }}
{{- if not $chosen }}
{{- /* The platform may add an fsGroup. Without this policy, each start would open private folders to it. */}}
{{- $chosen = dict "fsGroupChangePolicy" "OnRootMismatch" }}
{{- end }}
{{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- range $key, $value := $chosen }}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $context $key $value }}{{ end }}
{{- end }}
{{- toJson $context }}
{{- end }}
