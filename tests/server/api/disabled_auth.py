"""A fake auth service for which authentication is disabled."""

from __future__ import annotations

from typing import Any

from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.lib.system.audit import AuditLog
from dqlite_py.server.api.gate import AccessGate


class DisabledAuth:
    """The part of `AuthService` that the gate uses with auth off; also its own auth cache."""

    is_auth_disabled = True

    def __init__(self) -> None:
        self.cache = self
        self.audit = AuditLog()
        self.state = AuthState()
        self.observers: dict[object, None] = {}

    async def committed_state(self) -> AuthState:
        return AuthState()

    state_for_authorizing_change = committed_state

    def known_caller(self, _metadata: Any, _name: Any) -> None:
        return None


def gate_without_auth(replica: Any, election_timeout_s: float) -> AccessGate:
    """Return the access gate of a member on which authentication is disabled."""
    users: Any = DisabledAuth()
    return AccessGate(users, replica, election_timeout_s=election_timeout_s)
