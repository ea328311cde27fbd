"""Event loop primitives: lightweight futures, worker threads, and fair scheduling of clients' work."""
