"""Runs a user's statement and returns its outcome."""

from __future__ import annotations

from typing import Any

from dqlite_py.replica.sqlite.database import Database
from dqlite_py.sql.engine.connection_state import ConnectionState
from tests.kit.collecting_runner import CollectedResult, CollectingRunner
from tests.kit.simulation.replicated import execute

KEYS_HOLD = ConnectionState(foreign_keys=True)


def attempt(
    database: Database, *statements: Any, late: bool = False, room: int = 1 << 20, state: ConnectionState = KEYS_HOLD
) -> list[CollectedResult]:
    """Run statements as one request; each is a text or a tuple of text and parameters."""

    def job(session: Any) -> list[CollectedResult]:
        running = CollectingRunner(session, is_late=lambda: late, max_result_bytes=room, state=state)
        found = [running.run(one) if isinstance(one, str) else running.run(one[0], one[1:]) for one in statements]
        running.end()
        return found

    (found,) = execute(database, job).results
    if isinstance(found, Exception):
        raise found
    return found  # type: ignore[no-any-return]
