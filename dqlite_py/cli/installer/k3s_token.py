"""The token of k3s, as part of the token that admits a new machine."""

from __future__ import annotations

from dqlite_py.cli.installer.credentials import K3S_TOKEN_SEPARATOR, stored_token
from dqlite_py.cli.installer.k3s import derived_secret, read_k3s
from dqlite_py.cli.installer.settings import Settings


def join_token(settings: Settings) -> str:
    """Return the one token that a new machine needs. It includes k3s's token unless that is derived."""
    token = stored_token(settings)
    if settings.layout.instance or not (k3s := read_k3s()).uses(settings.layout, [settings.client_url]):
        return token
    secret = k3s.stored_secret() or k3s.next_secret()
    return token if secret in ("", derived_secret(token)) else f"{token}{K3S_TOKEN_SEPARATOR}{secret}"
