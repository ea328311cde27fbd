"""TLS: contexts that reload their files, certificate parsing, expiry checks and self-signing."""
