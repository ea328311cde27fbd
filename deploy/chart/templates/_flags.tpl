{{/* The flags of `dqlite-py server`, as a YAML list. --initial-cluster comes from a variable. */}}
{{- define "dqlite-py.serverFlags" -}}
{{- $scheme := include "dqlite-py.scheme" . -}}
- --name=$(NAME)
- --data-dir=/data/member
- --token-file=/secret/token
- --auto-rejoin
- --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
- --initial-advertise-peer-urls={{ $scheme }}://$(NAME).{{ include "dqlite-py.domain" . }}:2380
- --listen-client-urls={{ $scheme }}://0.0.0.0:2379
- --advertise-client-urls={{ $scheme }}://$(NAME).{{ include "dqlite-py.domain" . }}:2379
- --listen-metrics-urls=http://0.0.0.0:2381
{{- if .Values.tls.enabled }}
- --cert-file=/tls/tls.crt
- --key-file=/tls/tls.key
- --peer-cert-file=/tls/tls.crt
- --peer-key-file=/tls/tls.key
- --peer-trusted-ca-file=/tls/ca.crt
{{- end }}
{{- if .Values.auth.enabled }}
- --root-password-file=/secret/root-password
{{- end }}
{{- include "dqlite-py.backupFlags" .Values.backups }}
{{- if not (kindIs "invalid" .Values.resetToMember) }}
- --force-new-cluster
{{- end }}
{{- range .Values.extraArgs }}
- {{ include "dqlite-py.literal" . }}
{{- end }}
{{- end -}}

{{- define "dqlite-py.backupFlags" -}}
{{- if or .schedule .changes }}
- {{ include "dqlite-py.literal" (printf "--snapshot-dir=%s" (.destination | default "/data/backups")) }}
{{- else if or .destination .recipients }}
{{- fail "backups.destination and backups.recipients need backups.schedule or backups.changes" }}
{{- end }}
{{- if .schedule }}
- {{ printf "--snapshot-schedule=%s" .schedule | quote }}
- --snapshot-retention={{ int .retention }}
{{- end }}
{{- with .changes }}
- {{ printf "--snapshot-changes=%s" . | quote }}
{{- end }}
{{- with .recipients }}
- {{ include "dqlite-py.literal" (printf "--snapshot-recipients=%s" (join "," .)) }}
{{- end }}
{{- if .autoRestore }}
{{- if not .destination }}
{{- fail "backups.autoRestore needs a backups.destination that outlives the members' volumes" }}
{{- else if and (without (.recipients | default list) "none") (not .identitySecret) }}
{{- fail "backups.autoRestore needs backups.identitySecret to decrypt the backups" }}
{{- else if and .identitySecret (not .recipients) }}
{{- fail "backups.identitySecret needs backups.recipients: list the public keys, or set [none] for plaintext backups" }}
{{- end }}
- --auto-restore
{{- if .identitySecret }}
- --restore-identity=/identity/identity
{{- end }}
{{- else if .identitySecret }}
{{- fail "backups.identitySecret needs backups.autoRestore" }}
{{- end }}
{{- end -}}

{{/* A container's argument in which the kubelet expands no $(VARIABLE). */}}
{{- define "dqlite-py.literal" -}}
{{ replace "$" "$$" . | quote }}
{{- end -}}
