"""The traffic generators and validators of etcd's robustness tests, under our faults."""
