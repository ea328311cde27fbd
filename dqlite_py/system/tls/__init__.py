"""TLS support: contexts that reload their files, certificate parsing, expiry and self-signed pairs."""
