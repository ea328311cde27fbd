"""The SQLite storage engine of one member: write batches, readers, checkpoints and rollback.

The package ``user_sql`` runs users' SQL on top of it.
"""
