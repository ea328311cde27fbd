"""The simplest machine for a database: each command is one statement, its rows are the result."""

from __future__ import annotations

from typing import Any

from dqlite_py.replica.contract import Session


class StatementMachine:
    """Keeps nothing in memory; see ``node.contract.Machine``."""

    refuses_first = False
    remembers = False
    placed = intent = None

    def is_quick(self, command: str) -> bool:
        return len(command) < 100

    def open(self, session: Session, newest: bytes = b"") -> None:
        pass

    def execute(self, session: Session, command: str) -> list[tuple[Any, ...]]:
        return list(session.execute(command))

    def mark(self) -> None:
        return None

    def restore(self, mark: None) -> None:
        pass

    def note(self) -> bytes:
        return b""

    def applied(self, index: int, note: bytes) -> None:
        pass

    def before_apply(self, note: bytes) -> None:
        pass

    def reloaded(self, session: Session) -> None:
        raise AssertionError("only a machine that remembers is told")

    def quota_changed(self, quota_bytes: int) -> None:
        pass
