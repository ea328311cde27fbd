# Draining a node waits until the other members are ready, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "dqlite-py.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "dqlite-py.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "dqlite-py.memberLabels" . | nindent 6 }}
