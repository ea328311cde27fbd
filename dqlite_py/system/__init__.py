"""The real clock, threads, disk and network behind the seams, and TLS."""
