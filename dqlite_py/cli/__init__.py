"""The ``dqlite-py`` command line."""
