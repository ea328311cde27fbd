"""The states of a session and the transitions between them. DESIGN.md explains each."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final


class State(Enum):
    """The state of a session's latest transaction."""

    IDLE = auto()
    READING = auto()  # after a plain BEGIN; queries use a snapshot, and no lock is held
    WRITING = auto()  # the transaction holds the write lock on the leader
    COMMIT_SENT = auto()  # outside ``commit``, this means that the call was interrupted
    COMMIT_FAILED = auto()  # no transaction is open, but another ``commit`` must not look like a success
    LOST = auto()  # the transaction had no effect, and awaits its rollback
    CLOSED = auto()


class Event(Enum):
    """A change of a session's transaction."""

    BEGIN = auto()  # without the write lock
    LOCK = auto()  # a transaction has begun on the leader, perhaps to replace an earlier one
    SEND_COMMIT = auto()
    FAIL_COMMIT = auto()
    LOSE = auto()
    END = auto()  # by a commit or a rollback, or because the program has moved on
    CLOSE = auto()


TRANSITIONS: Final[dict[State, dict[Event, State]]] = {
    State.IDLE: {
        Event.BEGIN: State.READING,
        Event.LOCK: State.WRITING,
        Event.END: State.IDLE,
        Event.CLOSE: State.CLOSED,
    },
    State.READING: {
        Event.LOCK: State.WRITING,
        Event.LOSE: State.LOST,
        Event.END: State.IDLE,
        Event.CLOSE: State.CLOSED,
    },
    State.WRITING: {
        Event.LOCK: State.WRITING,
        Event.SEND_COMMIT: State.COMMIT_SENT,
        Event.LOSE: State.LOST,
        Event.END: State.IDLE,
        Event.CLOSE: State.CLOSED,
    },
    State.COMMIT_SENT: {
        Event.LOCK: State.WRITING,
        Event.SEND_COMMIT: State.COMMIT_SENT,
        Event.FAIL_COMMIT: State.COMMIT_FAILED,
        Event.LOSE: State.LOST,
        Event.END: State.IDLE,
        Event.CLOSE: State.CLOSED,
    },
    State.COMMIT_FAILED: {
        Event.END: State.IDLE,
        Event.CLOSE: State.CLOSED,
    },
    State.LOST: {
        Event.FAIL_COMMIT: State.COMMIT_FAILED,
        Event.LOSE: State.LOST,
        Event.END: State.IDLE,
        Event.CLOSE: State.CLOSED,
    },
    # Another thread may close the session while a call is in flight.
    State.CLOSED: dict.fromkeys(Event, State.CLOSED),
}
