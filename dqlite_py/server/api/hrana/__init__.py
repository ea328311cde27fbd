"""Hrana 2 and 3 over HTTP, the protocol of libSQL's clients."""
