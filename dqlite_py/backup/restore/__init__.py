"""Turning backups into a database state, a new cluster or a rollback."""
