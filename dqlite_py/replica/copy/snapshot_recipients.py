"""The leader's record of the members that need a snapshot: who has room for one, and when to try again."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from dqlite_py.errors import CopyRefused, DiskFull, DqliteError, OutcomeUnknown, RequestRefused
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.copy.snapshot_format import (
    SNAPSHOT_OFFER_CALL,
    SnapshotHeader,
    decode_int_pair,
    encode_header,
)
from dqlite_py.replica.copy.stage import describe_file
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catch_up import REPORT_LIFETIME_S, Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import format_mib
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.storage.database_set import DatabaseSet

_OFFER_INTERVAL_S: Final = 1.0
_MIN_BACKOFF_S: Final = 3.0
_MAX_BACKOFF_S: Final = 30.0
_BACKOFF_FACTOR: Final = 4
_FAILURES_TO_REPORT: Final = 3  # in a row; a restart of the member causes one or two


def backoff_s(wasted_s: float) -> float:
    """Return the pause after an attempt that has failed after ``wasted_s``, and may well fail again."""
    return min(max(_MIN_BACKOFF_S, _BACKOFF_FACTOR * wasted_s), _MAX_BACKOFF_S)


@dataclass(slots=True)
class _Recipient:
    wanted_s: float = 0.0  # when the member was last known to need a snapshot
    next_offer_s: float = -math.inf  # infinite while an offer is under way
    has_accepted: bool = False
    failures: int = 0


@dataclass(eq=False, repr=False)
class SnapshotRecipients:
    """Offers snapshots to members, and reports why they have not arrived. Event loop only."""

    _env: ReplicaEnv
    _databases: DatabaseSet
    _driver: RaftDriver
    _transport: PeerTransport
    _on_accepted: Callable[[int], object]

    def __post_init__(self) -> None:
        self._recipients: dict[int, _Recipient] = {}  # until a snapshot is sent, or the member is removed
        self._delays = self._env.catch_up

    def _recipient(self, member_id: int) -> _Recipient:
        known, now_s = self._driver.raft.progress, self._env.clock.now_s()
        self._recipients = {key: one for key, one in self._recipients.items() if key in known}
        recipient = self._recipients.setdefault(member_id, _Recipient())
        recipient.has_accepted &= now_s - recipient.wanted_s < _MAX_BACKOFF_S
        recipient.wanted_s = now_s
        return recipient

    def has_accepted(self, member_id: int) -> bool:
        """Return whether a member has room for a snapshot. If that is unknown, ask it when an offer is due."""
        recipient = self._recipient(member_id)
        if not recipient.has_accepted and self._env.clock.now_s() >= recipient.next_offer_s:
            recipient.next_offer_s = math.inf
            self._env.tasks.spawn(self._offer(member_id, recipient))
        return recipient.has_accepted

    async def _offer(self, member_id: int, recipient: _Recipient) -> None:
        raft, version, began_s = self._driver.raft, self._env.history.latest, self._env.clock.now_s()
        files = tuple(describe_file(one, one.db.size_bytes) for one in self._databases.hosted if one.is_open)
        catalog, timeout_s = catalogs.encode(version.catalog), self._env.limits.snapshot_call_timeout_s
        header = SnapshotHeader(raft.commit, raft.log.term_or_zero(raft.commit), version.conf_state, catalog, files)
        raft.probe_log_start(member_id)
        self._driver.schedule_outputs()
        try:
            response = await self._transport.call(member_id, SNAPSHOT_OFFER_CALL, encode_header(header), timeout_s)
            missing_index, missing_term = decode_int_pair(response)
        except CopyRefused:  # the member reports how much space it needs
            self.postpone(member_id, _OFFER_INTERVAL_S)
        except (OutcomeUnknown, RequestRefused) as error:
            self.on_failed(member_id, error, self._env.clock.now_s() - began_s)
        else:
            recipient.has_accepted, recipient.next_offer_s = True, -math.inf
            if self._driver.is_leader and member_id in raft.progress:
                # A new leader may not know of this commit, and be unable to commit without that member.
                raft.report_committed(missing_index, missing_term)
                self._driver.schedule_outputs()
                self._on_accepted(member_id)

    def postpone(self, member_id: int, pause_s: float) -> None:
        """Require a new offer before the next transfer to a member, and make it after ``pause_s``."""
        recipient = self._recipient(member_id)
        recipient.has_accepted, recipient.next_offer_s = False, self._env.clock.now_s() + pause_s

    def on_sent(self, member_id: int, taken_s: float, *, is_overtaken: bool) -> None:
        """Record a complete transfer. It ``is_overtaken`` if the log no longer continues from the snapshot."""
        self._recipients.pop(member_id, None)
        self._delays.resolve(member_id, Cause.RECEIVER_SPACE, Cause.SENDER, Cause.TRANSFER)
        if is_overtaken:
            reason = "it needs another snapshot, because the leader had to trim its log during the last one"
            remedy = f"if this recurs, write less, speed up its connection, or free disk space on {self._own_name}"
            self._delays.report(member_id, Cause.TRANSFER, reason, remedy, taken_s + REPORT_LIFETIME_S)

    def on_disk_full(self, member_id: int, size_bytes: int, taken_s: float) -> None:
        """Record that a member has refused or aborted a transfer for lack of space."""
        pause_s, name = backoff_s(taken_s), self._delays.name_of(member_id)
        self.postpone(member_id, pause_s)
        reason = f"a snapshot of {format_mib(size_bytes)} did not fit on its disk"
        remedy = f"free space on the disk of {name}, and check its quota"
        self._delays.report(member_id, Cause.RECEIVER_SPACE, reason, remedy, pause_s + taken_s + REPORT_LIFETIME_S)

    def on_failed(self, member_id: int, error: DqliteError, taken_s: float) -> None:
        """Record that an offer or a transfer has failed for any other reason, and report it if it recurs."""
        recipient = self._recipient(member_id)
        recipient.failures += 1
        recurs = recipient.failures >= _FAILURES_TO_REPORT
        self.postpone(member_id, _OFFER_INTERVAL_S if recurs else 0.0)
        if recurs:
            reason = f"{recipient.failures} attempts to send it a snapshot have failed: {error}"
            remedy = f"check its log, its disk and its network connection to {self._own_name}"
            self._delays.report(member_id, Cause.TRANSFER, reason, remedy, taken_s + REPORT_LIFETIME_S)

    def report_sender_failure(self, error: DqliteError, retry_s: float) -> None:
        """Report for each waiting member that this leader cannot provide a snapshot for ``retry_s``."""
        name = self._own_name
        if isinstance(error, CopyRefused | DiskFull):
            reason = f"the leader {name} lacks disk space for the pages that change while it sends a snapshot"
            remedy = f"free space on the disk of {name}, or pause the writes (see docs/disk-space.md)"
        else:
            reason = f"the leader {name} cannot send a snapshot, because one of its files is damaged or was replaced"
            remedy = f"check the log of {name}; it needs another running server to repair the file"
        for member_id, recipient in self._recipients.items():
            if self._env.clock.now_s() - recipient.wanted_s < REPORT_LIFETIME_S:
                self._delays.report(member_id, Cause.SENDER, reason, remedy, retry_s + REPORT_LIFETIME_S)

    @property
    def _own_name(self) -> str:
        return self._delays.name_of(self._env.member_id)
