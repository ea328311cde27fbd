"""An in-memory SQLite write-ahead log, from which commits can be replicated.

A commit's pages can be read out of the WAL, appended to another member's WAL, or rolled back.
"""
