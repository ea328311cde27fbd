"""Backups of a whole cluster: snapshots, the archive of changes, restore and recovery."""
