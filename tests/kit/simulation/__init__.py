"""Virtual time, disks and networks, and clusters of replicas that run on them in one process."""
