---
# docs/ansible.md describes these variables, and those that select the package and k3s's release.
dqlite_py_flags: {}
dqlite_py_environment: {}
dqlite_py_virtual_ip: ""
dqlite_py_k3s_config: {}
dqlite_py_k3s_url: ""
dqlite_py_k3s_releases_url: https://github.com/k3s-io/k3s/releases/download
dqlite_py_allow_downtime: false
dqlite_py_quorum_timeout_s: 60
dqlite_py_start_timeout_s: 600
