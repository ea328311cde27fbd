"""The transport between cluster members: Raft messages and RPCs. It knows nothing about roles."""
