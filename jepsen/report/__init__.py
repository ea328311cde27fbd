"""The human-readable report of a run."""
