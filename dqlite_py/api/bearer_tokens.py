"""Routes of dqlite.v1.BearerTokens."""

from __future__ import annotations

from dqlite_py.api.routes import Route, root_routes
from dqlite_py.auth.bearer_tokens import BearerTokens


def routes(tokens: BearerTokens) -> list[Route]:
    """Return the routes that issue, list and revoke bearer tokens."""
    return root_routes(
        "dqlite.v1.BearerTokens", IssueToken=tokens.issue, ListTokens=tokens.list_tokens, RevokeToken=tokens.revoke
    )
