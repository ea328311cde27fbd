"""Real k3s on this server, beside k3s with embedded etcd. bench/README.md describes the method."""
