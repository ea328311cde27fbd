"""etcd's Lease service, and lease expiry, which the leader decides."""
