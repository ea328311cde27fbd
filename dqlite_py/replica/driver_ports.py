"""The interfaces through which the Raft driver delivers its outputs to a server or a witness."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Protocol

from dqlite_py.raft import (
    Message,
)

if TYPE_CHECKING:
    from dqlite_py.replica.hosted import HostedDatabase


class Applies(Protocol):
    """Is given what is committed; an `Applier`, or a witness."""

    executed: deque[tuple[int, int, HostedDatabase]]

    def committed(self, term: int, index: int) -> bool:
        """See ``Applier.committed``."""

    def submit(self, message: Message) -> None:
        """Apply the entries of ``message``, then tell the core."""


class FollowsRole(Protocol):
    """Is told that role, term or leader may have moved."""

    def check(self) -> None:
        """Look at the core."""


class TakesReads(Protocol):
    """Is told of confirmed reads."""

    def confirmed(self, context: bytes, index: int) -> None:
        """The round of ``context`` may read what is applied at ``index``."""


class SendsSnapshots(Protocol):
    """Is given the snapshots that the core wants sent."""

    def send(self, message: Message) -> None:
        """Send what belongs to the snapshot, then ``message``."""


class InstallsSnapshots(Protocol):
    """Is given received snapshots."""

    async def install(self, message: Message) -> None:
        """Put the snapshot in the place of everything; durable on return."""
