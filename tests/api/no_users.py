"""Authentication that nobody has switched on."""

from __future__ import annotations

from typing import Any

from dqlite_py.api.gate import Gate
from dqlite_py.auth.state import AuthState
from dqlite_py.system.audit import AuditLog


class NoUsers:
    """As much of `AuthService` as a gate asks without users; it is its book, too."""

    is_off = True

    def __init__(self) -> None:
        self.book = self
        self.audit = AuditLog()
        self.state = AuthState()
        self.observers: dict[object, None] = {}

    async def known(self) -> AuthState:
        return AuthState()

    before_change = known


def gate_of(replica: Any, election_timeout_s: float) -> Gate:
    """Return the gate of a member without users."""
    users: Any = NoUsers()
    return Gate(users, replica, election_timeout_s=election_timeout_s)
