"""etcd's lock and election services, built on keys, leases and watches."""
