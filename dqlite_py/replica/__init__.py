"""The replica: one cluster member that runs the Raft core against SQLite, disk and network."""
