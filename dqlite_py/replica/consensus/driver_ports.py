"""The interfaces through which the Raft driver delivers its outputs to a server or a witness."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from dqlite_py.raft import Entry, Message, Snapshot

if TYPE_CHECKING:
    from dqlite_py.replica.storage.hosted_database import HostedDatabase


class ApplierPort(Protocol):
    """The receiver of committed entries: an ``EntryApplier`` or a witness."""

    own_proposals: deque[tuple[int, int, HostedDatabase]]

    def apply_own_proposals(self, term: int, index: int) -> None:
        """Apply the committed writes up to ``index`` that this leader executed itself."""

    def submit(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries, now or later, and then call ``RaftDriver.report_applied``."""


class RoleObserver(Protocol):
    """A component that reacts to changes of the Raft role, term or leader."""

    def react_to_role_change(self) -> None:
        """React to the current role, term and leader, which may have changed."""


class ReadIndexListener(Protocol):
    """The receiver of the results of ReadIndex rounds."""

    def on_read_confirmed(self, context: bytes, index: int) -> None:
        """Handle a confirmed ReadIndex request: let its reads run once ``index`` is applied.

        ``context`` identifies the request.
        """


class SnapshotSenderPort(Protocol):
    """The component that transfers the snapshots which the Raft core wants to send."""

    def send(self, message: Message) -> None:
        """Transfer the snapshot's files, then send the Raft message itself."""


class SnapshotInstallerPort(Protocol):
    """The component that installs received snapshots."""

    async def install(self, snapshot: Snapshot, leader_id: int) -> None:
        """Durably replace all local state by the snapshot that ``leader_id`` has sent."""
