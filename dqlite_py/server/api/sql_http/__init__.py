"""SQL over HTTP, compatible with the clients of rqlite."""
