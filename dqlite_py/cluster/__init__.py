"""Cluster formation and membership: bootstrap, joining, tokens, certificates and reset."""
