{{- $name := include "dqlite-py.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "dqlite-py.labels" . | nindent 4 }}
spec:
  selector: {{- include "dqlite-py.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
---
# A headless service for the members' DNS names, which they need before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "dqlite-py.memberLabels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "dqlite-py.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
