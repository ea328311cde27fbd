"""The past versions of keys, merged from a cluster's history and its backups for an undo."""
