"""Real migration tools, compared on a cluster and on a local file."""
