{{- $name := include "dqlite-py.name" . }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $name . }}
{{- $members = append $members (printf "%s=%s://%s.%s:2380" $pod (include "dqlite-py.scheme" $) $pod (include "dqlite-py.domain" $)) }}
{{- end }}
# The servers that may be members. A container reads the list when it starts, so scaling restarts no
# pod. This object is a hook because it must change before members are removed: a removed server is
# restarted until its pod is deleted, and would join again if it were still listed.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "dqlite-py.labels" . | nindent 4 }}
  annotations:
    dqlite-py/chart: {{ quote .Chart.Name }}
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
data:
  initial-cluster: {{ join "," $members | quote }}
