"""SQL databases for applications: the session of a connection, the service, and the execution of statements."""
