"""Clients and workloads for the protocols of a server."""
