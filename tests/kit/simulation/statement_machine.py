"""The simplest machine for a database: each command is one statement, its rows are the result."""

from __future__ import annotations

from typing import Any

from dqlite_py.replica.contract import SqlConnection


class StatementMachine:
    """A state machine for tests that executes one SQL statement per command and keeps no state."""

    validates_before_writing = False
    has_derived_state = False
    before_commit = on_results = write_intent = None

    def can_run_inline(self, command: str) -> bool:
        return len(command) < 100

    def open(self, session: SqlConnection, newest: bytes = b"", has_ended: object = bool) -> None:
        pass

    def execute(self, session: SqlConnection, command: str) -> list[tuple[Any, ...]]:
        return list(session.execute(command))

    def capture_savepoint_state(self) -> None:
        return None

    def restore_savepoint_state(self, mark: None) -> None:
        pass

    def entry_metadata(self) -> bytes:
        return b""

    def on_applied(self, index: int, note: bytes) -> None:
        pass

    def before_apply(self, note: bytes) -> None:
        pass

    def reload_state(self, session: SqlConnection) -> None:
        raise AssertionError("only a state machine with in-memory state is reloaded")

    def set_quota(self, quota_bytes: int) -> None:
        pass
