"""One SQL connection to a cluster, which the driver, the embedded member and the HTTP APIs share."""
