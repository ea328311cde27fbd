"""Cluster diagnostics for the status page and for the `status` and `top` commands."""
