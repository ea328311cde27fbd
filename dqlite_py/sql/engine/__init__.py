"""Execution of users' SQL: authorization, limits, per-connection state, change log, restore."""
