"""The Django database backend: ``ENGINE = "dqlite_py.django"``.

It is Django's own SQLite backend on top of this package's driver. The SQL functions that Django's
backend implements in Python are built into the servers.
"""
