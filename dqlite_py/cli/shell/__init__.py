"""The ``dqlite-py sql`` command: an interactive shell and script runner for SQL."""
