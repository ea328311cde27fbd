"""Event loop primitives: promises, worker threads, and fairness between clients and tenants."""
