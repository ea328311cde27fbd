"""The tasks with which a server saves, archives, checks and prunes its backups."""
