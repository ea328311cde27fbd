"""Kubernetes' conformance tests on three installed k3s servers; see README.md."""
