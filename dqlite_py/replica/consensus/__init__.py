"""The code that runs the Raft core against the disk and the clock."""
