"""The files of a backup: snapshots and archived changes, their names, and their retention."""
