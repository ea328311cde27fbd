{{/* The fields that all pods of the chart share. They meet the Pod Security Standard "restricted". */}}
{{- define "dqlite-py.podSettings" -}}
automountServiceAccountToken: false
enableServiceLinks: false # service links would set variables such as DQLITE_PY_PORT
securityContext:
  runAsNonRoot: true
  runAsUser: 2379
  runAsGroup: 2379
  fsGroup: 2379
  fsGroupChangePolicy: OnRootMismatch # otherwise every mount would make private files group-writable
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end -}}

{{- /*
Without a policy, Kubernetes pulls the tag latest at every start, which fails for an image that was
imported into the nodes. Such an image has a local name, or already runs without being pulled.
*/ -}}
{{- define "dqlite-py.defaultPullPolicy" -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "dqlite-py.name" .) -}}
{{- $container := dig "spec" "template" "spec" "containers" (list dict) $running | first -}}
{{- $isLocal := regexMatch "^(localhost/|docker[.]io/library/|[^/]+$)" .Values.image.repository -}}
{{- if or $isLocal (eq (get $container "imagePullPolicy") "IfNotPresent") -}}
IfNotPresent
{{- end -}}
{{- end -}}

{{- define "dqlite-py.containerSettings" -}}
{{- $repository := required "set image.repository to the repository to which you pushed the image" .Values.image.repository -}}
{{- /* A version may contain a plus sign, but a tag may not. */ -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default (replace "+" "-" .Chart.AppVersion)) | quote }}
{{- with .Values.image.pullPolicy | default (include "dqlite-py.defaultPullPolicy" .) }}
imagePullPolicy: {{ . }}
{{- end }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* The variables with which `dqlite-py` commands in a container connect to the cluster as root. */}}
{{- define "dqlite-py.clientEnvironment" -}}
{{- if .Values.tls.enabled }}
- {name: DQLITE_PY_CACERT, value: /tls/ca.crt}
{{- end }}
{{- if .Values.auth.enabled }}
- name: ROOT_PASSWORD
  valueFrom:
    secretKeyRef: {name: {{ include "dqlite-py.secretName" . | quote }}, key: root-password}
- {name: DQLITE_PY_USER, value: "root:$(ROOT_PASSWORD)"}
{{- end }}
{{- end -}}
