apiVersion: v2
name: dqlite-py
description: Highly available SQLite, replicated with Raft, that serves SQL and the etcd v3 API
type: application
kubeVersion: ">=1.27.0-0"
annotations:
  dqlite-py/is-own-chart: "true" # identifies this chart under any alias
# `make release` replaces both by the program's version.
version: 0.0.0
appVersion: latest
