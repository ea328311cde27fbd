"""Unmodified sqlite3 programs on a cluster."""
