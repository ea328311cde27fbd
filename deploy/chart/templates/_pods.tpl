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

{{- define "dqlite-py.containerSettings" -}}
{{- $repository := required "set image.repository to the repository to which you pushed the image" .Values.image.repository -}}
{{- /* A version may contain a plus sign, but a tag may not. */ -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default (replace "+" "-" .Chart.AppVersion)) | quote }}
{{- with .Values.image.pullPolicy }}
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
