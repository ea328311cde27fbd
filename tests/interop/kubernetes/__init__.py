"""A Kubernetes workload, run with the real control plane on this server and on etcd."""
