"""Lasting faults of one machine. Each is a context manager, which verifies the fault and undoes it on exit."""
