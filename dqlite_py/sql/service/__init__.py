"""The server side of SQL on user databases, which are replicated alongside etcd's keyspace.

See DESIGN.md in this directory.
"""
