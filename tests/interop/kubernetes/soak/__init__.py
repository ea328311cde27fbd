"""A long, large Kubernetes run on this server and on etcd; see README.md."""
