"""Restore of keys and Kubernetes objects into a running cluster."""
