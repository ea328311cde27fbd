"""General parts that know nothing about Raft, etcd or the cluster."""
