"""Routes of dqlite.v1.BearerTokens."""

from __future__ import annotations

from dqlite_py.etcd.auth.bearer_tokens import BearerTokens
from dqlite_py.server.api.routes import Route, root_routes


def routes(tokens: BearerTokens) -> list[Route]:
    """Return the routes that issue, list and revoke bearer tokens."""
    return root_routes(
        "dqlite.v1.BearerTokens", IssueToken=tokens.issue, ListTokens=tokens.list_tokens, RevokeToken=tokens.revoke
    )
