"""Benchmarks of this server against etcd and others, in interleaved rounds on one machine."""
