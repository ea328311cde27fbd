"""Why members are sick or have not caught up yet, for the logs and for `dqlite-py status`.

The leader or the affected member finds a delay. The polls for free space carry it to the other
members, so both sides log it and any server can report it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, NamedTuple

from dqlite_py.lib.seams import Clock
from dqlite_py.replica.core.catalog import CatalogHistory

REPORT_LIFETIME_S: Final = 5.0  # of a delay whose finder repeats its report every second or two
_LOG_QUIET_S: Final = 60.0  # a delay is logged again only after it has been absent for this long


class Cause(StrEnum):
    """The kind of a delay. The values are sent to peers, which may know further ones."""

    RECEIVING = "receiving"
    DISCARDED = "discarded"
    RECEIVER_SPACE = "receiver-space"
    SENDER = "sender"
    TRANSFER = "transfer"
    DISK_FULL = "disk-full"
    REPAIR = "repair"
    PROMOTION = "promotion"
    ADDRESS = "address"
    NO_SPACE = "no-space"
    NO_INODES = "no-inodes"
    SLOW_DISK = "slow-disk"
    STARVED = "starved"
    NETWORK = "network"
    K3S = "k3s"


SICKNESSES: Final = (Cause.NO_SPACE, Cause.NO_INODES, Cause.SLOW_DISK, Cause.STARVED, Cause.NETWORK)
"""The faults that affect a member itself. It may still keep up in spite of them."""
FAULTS: Final = (*SICKNESSES, Cause.K3S)
"""The faults of a member's machine. That of k3s influences no decision of the cluster."""


class CatchUpDelay(NamedTuple):
    """One reason why a member lags. In ``reason``, "it" is that member."""

    member_id: int
    cause: str
    reason: str
    remedy: str

    @property
    def is_blocked(self) -> bool:
        """Whether the member makes no progress, and may need an operator."""
        return self.cause not in (Cause.RECEIVING, Cause.DISCARDED)


@dataclass(eq=False, repr=False)
class CatchUpDelays:
    """The current delays, at most one for each finder, member and cause. Event loop only."""

    _member_id: int
    _clock: Clock
    _history: CatalogHistory
    _log_info: Callable[[str, dict[str, Any]], None]
    _log_warning: Callable[[str, dict[str, Any]], None]

    def __post_init__(self) -> None:
        # By source, member and cause, each with its expiry. The source is this member or the peer that told it.
        self._delays: dict[tuple[int, int, str], tuple[CatchUpDelay, float]] = {}
        # By member and cause, each with the time of its latest report.
        self._logged: dict[tuple[int, str], tuple[CatchUpDelay, float]] = {}

    def name_of(self, member_id: int) -> str:
        """Return a member's name for messages, or its id if it has none."""
        member = self._history.latest.catalog.member(member_id)
        return member.name if member is not None and member.name else f"{member_id:x}"

    def report(self, member_id: int, cause: Cause, reason: str, remedy: str, lifetime_s: float = math.inf) -> None:
        """Record and log a delay that this member has found. It lasts for ``lifetime_s`` or until ``resolve``."""
        self._record(self._member_id, CatchUpDelay(member_id, cause.value, reason, remedy), lifetime_s)

    def resolve(self, member_id: int, *causes: Cause) -> None:
        """End delays that this member has reported."""
        for cause in causes:
            self._delays.pop((self._member_id, member_id, cause), None)

    def resolve_own_fault(self, cause: Cause) -> None:
        """End a fault of this member's machine and log that. A recurrence is then logged at once."""
        self.resolve(self._member_id, cause)
        self._logged.pop((self._member_id, cause), None)
        self._log_info("a fault of this member has ended", {"cause": cause.value})

    def current(self) -> list[CatchUpDelay]:
        """Return the delays of all members, those that block first, and then those that show progress."""
        delays = {delay[:2]: delay for _, delay in self._live()}.values()
        return sorted(delays, key=lambda one: (not one.is_blocked, one.cause in (Cause.DISCARDED, *FAULTS)))

    def members_with(self, *causes: Cause) -> set[int]:
        """Return the ids of the members that have a delay with one of these causes."""
        return {one.member_id for _, one in self._live() if one.cause in causes} if self._delays else set()

    def own_delay_as_logged(self) -> CatchUpDelay | None:
        """Return this member's main delay with the figures that were logged, so that its text is stable."""
        own = (one for one in self.current() if one.member_id == self._member_id and one.cause != Cause.K3S)
        delay = next(own, None)
        return None if delay is None else self._logged.get(delay[:2], (delay,))[0]

    def rows_for_follower(self, member_id: int) -> list[CatchUpDelay]:
        """Return what a leader tells a member: its own findings, and what the others say of themselves."""
        return [one for source, one in self._live() if source not in (0, member_id)]

    def rows_for_leader(self) -> list[CatchUpDelay]:
        """Return what this member has found about itself."""
        return [one for source, one in self._live() if source == one.member_id == self._member_id]

    def receive(self, source: int, rows: Iterable[Sequence[Any]]) -> None:
        """Replace the delays that a peer has sent before. A follower passes 0 as the ``source`` for any leader."""
        self._delays = {key: value for key, value in self._delays.items() if key[0] != source}
        for row in rows:
            self._record(source, CatchUpDelay(*row[: len(CatchUpDelay._fields)]), REPORT_LIFETIME_S)

    def _live(self) -> list[tuple[int, CatchUpDelay]]:
        now_s = self._clock.now_s()
        self._delays = {key: value for key, value in self._delays.items() if value[1] > now_s}
        return [(key[0], delay) for key, (delay, _) in self._delays.items()]

    def _record(self, source: int, delay: CatchUpDelay, lifetime_s: float) -> None:
        now_s, key = self._clock.now_s(), (delay.member_id, delay.cause)
        self._delays[source, *key] = delay, now_s + lifetime_s
        is_own = delay.member_id == self._member_id
        if not (source or is_own):
            return  # only the leader and the affected member log it
        self._logged = {one: value for one, value in self._logged.items() if now_s - value[1] < _LOG_QUIET_S}
        if key in self._logged:
            delay = self._logged[key][0]
        else:
            subject = "this member" if is_own else "a member"
            fields = {} if is_own else {"peer": f"{delay.member_id:x}", "peer_name": self.name_of(delay.member_id)}
            fields["reason"] = delay.reason
            if delay.cause == Cause.K3S:  # it occurs at every boot, and k3s has its own log
                self._log_info(f"{subject} has no working k3s", fields)
            elif delay.is_blocked:
                state = "is unhealthy" if delay.cause in SICKNESSES else "cannot catch up"
                self._log_warning(f"{subject} {state}", fields | {"remedy": delay.remedy})
            else:
                self._log_info(f"{subject} is catching up", fields)
        self._logged[key] = delay, now_s
