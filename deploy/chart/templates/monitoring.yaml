{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "dqlite-py.name" . }}
{{- $job := printf "%s/%s" .Release.Namespace $name }}
{{- $labels := merge (dict) .Values.serviceMonitor.labels (include "dqlite-py.labels" . | fromYaml) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "dqlite-py.memberLabels" . | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ quote .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        # A pod keeps its name, but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- if .Values.serviceMonitor.alerts }}
{{- /* Restrict each metric to this release: the control plane's etcd exports the same names. */}}
{{- $alerts := .Files.Get "prometheus-alerts.yaml" | fromYaml }}
{{- $matcher := printf "job=%q" $job }}
{{- range $alerts.groups }}
{{- range .rules }}
{{- $expr := regexReplaceAll `job=~"[^"]*"` .expr $matcher }}
{{- $expr = regexReplaceAll `\b(etcd|dqlite|os)_\w+` $expr (printf "${0}{%s}" $matcher) }}
{{- $_ := set . "expr" (replace "}{" "," $expr) }}
{{- end }}
{{- end }}
{{- /* A pod without an address is no target, so ServerDown cannot report it. */}}
{{- $texts := dict "summary" (printf "No member of %s is running" $job) "description" "Run `kubectl describe` on the StatefulSet and its pods for the cause." }}
{{- $noMembers := dict "alert" "NoMembers" "expr" (printf "absent(up{%s})" $matcher) "for" "5m" "labels" (dict "severity" "critical") "annotations" $texts }}
{{- $group := first $alerts.groups }}
{{- $_ := set $group "rules" (append $group.rules $noMembers) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- toYaml $alerts | nindent 2 }}
{{- end }}
{{- end }}
