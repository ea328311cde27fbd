"""The steps of a restore, and their division into commits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from itertools import groupby
from typing import Final

from dqlite_py.etcd.kv.restore import MAX_RESTORED_KEYS
from dqlite_py.pb.kv_pb2 import KeyValue

LEASE_NOTE: Final = "it had a lease, so it was temporary"
EXISTS_NOTE: Final = "it exists with another value"
UNCHANGED_NOTE: Final = "it exists with the same value"
_MAX_COMMIT_BYTES: Final = 8 << 20
_FIELD_OVERHEAD_BYTES: Final = 32


class Action(Enum):
    """The effect of a restore on one key. The values are the words for a result and for a plan."""

    RESTORE = "restored", "restore"
    REPLACE = "replaced", "replace"
    KEEP = "kept", "keep"
    SKIP = "skipped", "skip"  # the key should not return
    REFUSE = "refused", "refuse"  # the key should return, but that would be harmful
    VANISH = "vanished", "vanish"  # the key was written, and Kubernetes deleted it again


class NotWritten(Exception):
    """Ends the planning of one object. The arguments are those of ``Step.cancel``."""


class LeftToController(Exception):
    """Ends the planning of an object that a controller manages. The argument is the note."""


@dataclass(slots=True)
class Step:
    """The decision about one key, and the writes that must be committed together for it."""

    key: bytes
    label: str
    action: Action
    notes: list[str] = field(default_factory=list)
    writes: dict[bytes, bytes] = field(default_factory=dict, repr=False)
    conditions: set[bytes] = field(default_factory=set)  # the keys on whose current value the decision rests
    old: KeyValue | None = field(default=None, repr=False)  # the version of an object in the source
    family: bytes = b""  # the key of the topmost owner; a family is not split between commits if it fits in one
    is_left_to_controller: bool = False
    is_expected_to_stay: bool = False  # the object is written, and no controller deletes it in normal operation

    def cancel(self, action: Action, note: str) -> None:
        """Leave the key as it is."""
        self.action, self.notes, self.writes, self.conditions = action, [note], {}, set()

    def refuse_if_larger(self, max_request_bytes: int) -> None:
        """Refuse a key that the server would not accept."""
        if any(len(key) + len(value) > max_request_bytes for key, value in self.writes.items()):
            self.cancel(Action.REFUSE, "it is larger than the server's --max-request-bytes")


def split_into_commits(steps: Iterable[Step], max_request_bytes: int) -> Iterator[list[Step]]:
    """Divide steps into as few commits as the server's limits allow, and keep their order."""
    max_bytes = min(max_request_bytes, _MAX_COMMIT_BYTES)
    commit: list[Step] = []
    used = 0.0
    for _, members in groupby(steps, lambda step: step.family or step.key):
        shares = [(step, _share_of_commit(step, max_bytes)) for step in members]
        needed = sum(share for _, share in shares)
        for step, share in shares:
            if commit and used + max(needed, share) > 1:
                yield commit
                commit, used = [], 0.0
            commit.append(step)
            used, needed = used + share, 0.0
    if commit:
        yield commit


def _share_of_commit(step: Step, max_bytes: int) -> float:
    parts = (*step.writes, *step.writes.values(), *step.conditions)
    size_bytes = sum(map(len, parts)) + _FIELD_OVERHEAD_BYTES * len(parts)
    return max(size_bytes / max_bytes, max(1, len(step.conditions)) / MAX_RESTORED_KEYS)
