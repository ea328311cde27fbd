"""The plan for putting Kubernetes objects back into a running cluster."""
