"""Calls from a command to the members of a cluster, and the diagnosis of their failures."""
