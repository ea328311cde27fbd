{{- $name := include "dqlite-py.name" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $shrinks := gt (dig "metadata" "annotations" "dqlite-py/members" "0" $running | int) (int .Values.replicas) }}
{{- if and $shrinks (not (kindIs "invalid" .Values.resetToMember)) }}
{{- fail "change replicas only after the recovery with resetToMember" }}
{{- end }}
# Removes the surplus members from the cluster, one at a time, while their pods still run. If that
# fails, Helm leaves the StatefulSet as it is. An upgrade that keeps all members skips this Job, so
# that it can repair a cluster that is down. A rollback cannot know that in advance.
apiVersion: batch/v1
kind: Job
metadata:
  {{- if $shrinks }}
  name: {{ $name }}-scale-down
  {{- else }}
  {{- /* `kubectl apply` creates a hook like any other object, and cannot change a Job's pod later. */}}
  name: {{ $name }}-trim-{{ list .Values .Chart.Version .Chart.AppVersion | toJson | sha256sum | trunc 5 }}
  {{- end }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "dqlite-py.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback{{ if $shrinks }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{- merge (include "dqlite-py.podLabels" . | fromYaml) (include "dqlite-py.labels" . | fromYaml) | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "dqlite-py.podSettings" . | nindent 6 }}
      containers:
        - name: remove-members
          {{- include "dqlite-py.containerSettings" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              {{- if not (kindIs "invalid" .Values.resetToMember) }}
              echo 'A rollback to this revision would reset the cluster again. Name another revision.' >&2
              exit 1
              {{- end }}
              members=$(dqlite-py member list --output json)
              for surplus in "$@"; do
                case $members in *"\"$surplus\""*) dqlite-py member remove "$surplus" ;; esac
              done
            - remove-members
            {{- range untilStep 6 (sub .Values.replicas 1 | int) -1 }}
            - {{ $name }}-{{ . }}
            {{- end }}
          env:
            {{- $endpoints := list }}
            {{- range until (int .Values.replicas) }}
            {{- $endpoints = append $endpoints (printf "%s://%s-%d.%s:2379" (include "dqlite-py.scheme" $) $name . (include "dqlite-py.domain" $)) }}
            {{- end }}
            - {name: DQLITE_PY_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
            {{- include "dqlite-py.clientEnvironment" . | trim | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          {{- if .Values.tls.enabled }}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: {{ include "dqlite-py.tlsSecretName" . | quote }}
            items: [{key: ca.crt, path: ca.crt}]
          {{- end }}
