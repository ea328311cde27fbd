"""The ``dqlite-py demo`` command: a guided tour of a local three-server cluster."""
