{{/* The name of the StatefulSet, unless the chart has an alias or a nameOverride. */}}
{{- define "dqlite-py.defaultName" -}}
{{ ternary .Release.Name (printf "%s-dqlite-py" .Release.Name) (contains "dqlite-py" .Release.Name) }}
{{- end -}}

{{/*
The name that distinguishes several dependencies on this chart. Version 0.4.0 ignored an alias, and a
cluster that it installed must keep the names of its volumes. The members' ConfigMap reveals such a
cluster even after an uninstallation. The result is stored, because each lookup is a request.
*/}}
{{- define "dqlite-py.chartName" -}}
{{- if not .Values.nameOverride -}}
{{- $name := .Chart.Name | lower | replace "_" "-" -}}
{{- if ne $name "dqlite-py" -}}
{{- $default := include "dqlite-py.defaultName" . -}}
{{- $found := lookup "apps/v1" "StatefulSet" .Release.Namespace $default | default (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" $default)) -}}
{{- $isOfRelease := eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $found) .Release.Name -}}
{{- if and $isOfRelease (eq (dig "metadata" "annotations" "dqlite-py/chart" .Chart.Name $found) .Chart.Name) -}}
{{- $name = "dqlite-py" -}}
{{- end -}}
{{- end -}}
{{- $_ := set .Values "nameOverride" $name -}}
{{- end -}}
{{- .Values.nameOverride -}}
{{- end -}}

{{/* The name of the StatefulSet and of the client Service, and the prefix of all other names. */}}
{{- define "dqlite-py.name" -}}
{{- $chart := include "dqlite-py.chartName" . -}}
{{- $name := ternary (include "dqlite-py.defaultName" .) (printf "%s-%s" .Release.Name $chart) (eq $chart "dqlite-py") -}}
{{- if or (gt (len $name) 52) (not (regexMatch "^[a-z][-a-z0-9]*$" $name)) -}}
{{- fail (printf "%s cannot name a StatefulSet and a Service: choose a release name that starts with a letter, has no dots, and makes this name at most 52 characters long" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The DNS domain in which each member has the name of its pod. */}}
{{- define "dqlite-py.domain" -}}
{{ include "dqlite-py.name" . }}-members.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "dqlite-py.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end -}}

{{- define "dqlite-py.secretName" -}}
{{ .Values.existingSecret | default (include "dqlite-py.name" .) }}
{{- end -}}

{{- define "dqlite-py.tlsSecretName" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "dqlite-py.name" .)) }}
{{- end -}}

{{/* The members' service account. It is empty for the namespace's default. */}}
{{- define "dqlite-py.serviceAccountName" -}}
{{- with .Values.serviceAccount -}}
{{- if .name }}{{ .name }}{{ else if .create }}{{ include "dqlite-py.name" $ }}{{ end -}}
{{- end -}}
{{- end -}}

{{- define "dqlite-py.labels" -}}
app.kubernetes.io/name: {{ include "dqlite-py.chartName" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* The labels that select the members' pods, but not the pod that removes members. */}}
{{- define "dqlite-py.memberLabels" -}}
app.kubernetes.io/name: {{ include "dqlite-py.chartName" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: member
{{- end -}}

{{/* The operator's labels for pods. */}}
{{- define "dqlite-py.podLabels" -}}
{{- range $key, $_ := include "dqlite-py.memberLabels" . | fromYaml -}}
{{- if hasKey ($.Values.podLabels | default dict) $key -}}
{{- fail (printf "podLabels cannot set %s, which selects the members" $key) -}}
{{- end -}}
{{- end -}}
{{- .Values.podLabels | default dict | toYaml -}}
{{- end -}}
