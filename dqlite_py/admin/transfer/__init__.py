"""Import and export of etcd, kine and MicroK8s data, through a snapshot file."""
