"""The SQLite storage engine of one member: write batches, readers, checkpoints and rollback.

The subpackage ``user`` runs users' SQL on top of it.
"""
