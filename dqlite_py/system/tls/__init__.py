"""TLS: reloading contexts, certificate parsing, expiry and self-signed pairs."""
