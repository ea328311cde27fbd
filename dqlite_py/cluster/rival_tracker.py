"""Tracks other copies of a running member's data, and schedules its surveys. This module performs no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from dqlite_py.cluster.dismissal import Dismissal, rejoin_command, replace_command
from dqlite_py.cluster.lineage import merged
from dqlite_py.cluster.presence import Lineage, LogPosition, Presence
from dqlite_py.cluster.rivalry import Relation, may_lack_writes, must_yield, relation
from dqlite_py.lib.system.escaping import printable
from dqlite_py.replica.contract import Member

MIN_INTERVAL_S: Final = 2.0
MAX_INTERVAL_S: Final = 60.0
RIVAL_INTERVAL_S: Final = 10.0  # for a running rival, so that its report ends soon after it has stopped
YIELD_TIME_S: Final = 15.0  # a rival that should stop is reported only if it still runs after this time
YOUTH_S: Final = 60.0  # machines that are switched on together start within this time
STALE_AFTER_S: Final = 180.0  # systemd starts a dismissed server every minute, and it reports each time
FORGET_AFTER_S: Final = 86_400.0
MAX_SIGHTINGS: Final = 32


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The state of a member's connections."""

    members: Sequence[Member]
    connected: Collection[int]
    lookup_urls: Mapping[int, Sequence[str]]
    twin_urls: Sequence[str] = ()  # where a peer says that this member is already running
    virtual_urls: Sequence[str] = ()  # the peer port at the virtual IP
    follows_address: bool = True

    def urls_of(self, member_ids: Collection[int]) -> list[str]:
        """Return all known peer URLs of some members."""
        chosen = (one for one in self.members if one.id in member_ids)
        return [url for one in chosen for url in (*one.peer_urls, *self.lookup_urls.get(one.id, ()))]


class Conflict(NamedTuple):
    """A finding for the operator. Only the remedy has markup: backticks around commands."""

    problem: str
    remedy: str
    is_stale: bool = False


class _Sighting(NamedTuple):
    other: Presence
    url: str
    at_s: float
    member_ids: tuple[int, ...]  # this cluster's members at that time
    reported_from_s: float


class RivalTracker:
    """Decides on the replies to a member's surveys, and on the surveys of others. Times count from its start.

    ``previous_urls`` are the peer URLs of the previous start, and ``log_end`` is the end of the log at this one.
    """

    def __init__(self, lineage: Lineage, previous_urls: Sequence[str], log_end: LogPosition) -> None:
        self.lineage = lineage
        self.successor: Presence | None = None  # once this is set, the member must stop
        self._previous_urls = previous_urls
        self._earlier_urls = {*previous_urls, *lineage.urls}
        self._first_log_end = log_end
        self._own_urls: Sequence[str] = ()
        self._fixed_urls: Sequence[str] = ()
        self._listed_elsewhere: list[str] = []  # where a fellow member lists this one, while it has no leader
        self._has_worked = False
        self._asking_twin_id = ""  # the process id of the twin that has last reached this process
        self._settled_urls: set[str] = set()  # they lead to this process, or to a fellow member that has the lineage
        self._expected_urls: Collection[str] = ()
        self._schedule: dict[str, tuple[float, float]] = {}  # by URL: the next time, and the interval after it
        self._sightings: dict[tuple[int, int, tuple[str, ...]], _Sighting] = {}

    def complete(self, own: Presence, now_s: float) -> Presence:
        """Add this object's knowledge to the member's state. The other methods take the result as ``own``."""
        has_moved = bool(self._previous_urls) and {*self._previous_urls} != {*own.peer_urls}
        # The entries that a clone writes at its start must not outrank an original that starts a moment later.
        log_end = self._first_log_end if has_moved and own.is_sole_voter and now_s < YOUTH_S else own.log_end
        is_dismissed = own.is_dismissed or self.successor is not None
        return replace(own, lineage=self.lineage, has_moved=has_moved, log_end=log_end, is_dismissed=is_dismissed)

    def due_urls(self, own: Presence, around: Surroundings, now_s: float) -> list[str]:
        """Return the URLs to ask now. A healthy cluster that has left no machine behind has none after its start."""
        self._observe(own, around, now_s)
        missing = {*own.member_ids} - {own.member_id, *around.connected}
        occupied = {*self._own_urls, *around.urls_of(around.connected)}
        expected = [*around.urls_of(missing), *(url for url in self.lineage.urls if url not in occupied)]
        expected += self._listed_elsewhere
        self._expected_urls = {*expected, *around.twin_urls}
        once = [*self._fixed_urls]
        if self.lineage != Lineage():
            once += (one.peer_urls[0] for one in around.members if one.id in around.connected)
        once += around.virtual_urls if now_s < YOUTH_S else ()
        running = [one.url for one in self._sightings.values() if one.url and not one.other.is_dismissed]
        wanted = [*expected, *around.twin_urls, *running, *(url for url in once if url not in self._settled_urls)]
        return self._take_due(wanted, running, now_s)

    def _observe(self, own: Presence, around: Surroundings, now_s: float) -> None:
        own_urls = (*own.peer_urls, *own.lookup_urls)
        if own_urls != self._own_urls:
            self._own_urls, self._schedule, self._settled_urls = own_urls, {}, set()
        if around.follows_address:
            self._remember_own_urls(own)
        # A clone with a fixed address has no former one, but its original responds at the present one.
        self._fixed_urls = () if around.follows_address else own.peer_urls
        if own.has_leader:
            self._has_worked, self._listed_elsewhere = True, []
        self._forget_sightings(around, now_s)

    def _remember_own_urls(self, own: Presence) -> None:
        """A sole voter has no peer that could notice its clone, so the clone must know where the original was."""
        if own.is_sole_voter:
            self.lineage = merged(Lineage(urls=(*self._own_urls, *self._previous_urls)), self.lineage)
        else:
            others = tuple(url for url in self.lineage.urls if url not in self._own_urls)
            self.lineage = replace(self.lineage, urls=others)

    def _take_due(self, wanted: Sequence[str], urgent: Collection[str], now_s: float) -> list[str]:
        self._schedule = {url: self._schedule.get(url, (now_s, MIN_INTERVAL_S)) for url in wanted}
        due = {url: interval_s for url, (due_s, interval_s) in self._schedule.items() if due_s <= now_s}
        for url, wait_s in due.items():
            longest_s = RIVAL_INTERVAL_S if url in urgent else MAX_INTERVAL_S
            self._schedule[url] = now_s + min(wait_s, longest_s), min(2 * wait_s, longest_s)
        return list(due)

    def _forget_sightings(self, around: Surroundings, now_s: float) -> None:
        for key, (other, _, at_s, earlier, _) in list(self._sightings.items()):
            joined = (one for one in around.members if one.id not in earlier)
            has_rejoined = any(one.name == other.name or one.peer_urls == other.peer_urls for one in joined)
            if has_rejoined or now_s - at_s > (FORGET_AFTER_S if other.is_dismissed else STALE_AFTER_S):
                del self._sightings[key]

    def on_reply(self, own: Presence, url: str, other: Presence | None, now_s: float) -> None:
        """Process the result of asking one of the due URLs."""
        for key, one in list(self._sightings.items()):
            if one.url == url and not one.other.is_dismissed and (other is None or key != _key(other)):
                del self._sightings[key]
        if other is None:
            return
        kind = relation(own, other)
        if kind is Relation.NONE:
            self._settled_urls.add(url)
            if url in self._expected_urls:
                self._listed_elsewhere = other.listed_url_of(own) or self._listed_elsewhere
        # Nobody can reach this process at its address, whatever its rank. Behind a load balancer, both can be reached.
        is_displaced = kind is Relation.TWIN and url in self._fixed_urls and not other.is_dismissed
        is_displaced &= other.process_id != self._asking_twin_id
        if is_displaced or must_yield(own, other, is_expected=url in self._expected_urls, has_worked=self._has_worked):
            self.successor = self.successor or other
        else:
            self._record(own, other, url, now_s)

    def on_question(self, own: Presence, other: Presence, now_s: float) -> None:
        """Process the survey of another member. A request can be replayed, so it only makes this one ask back."""
        url = next(iter(other.peer_urls), "")
        if relation(own, other) is Relation.TWIN:
            self._asking_twin_id = other.process_id
        if relation(own, other) is not Relation.NONE and _key(other) not in self._sightings:
            self._schedule.clear()
        self._record(own, other, url, now_s)

    def _record(self, own: Presence, other: Presence, url: str, now_s: float) -> None:
        kind = relation(own, other)
        if kind is Relation.NONE and other.cluster_id == own.cluster_id:
            self.lineage = merged(self.lineage, other.lineage)
        earlier = self._sightings.pop(_key(other), None)
        is_conflict = may_lack_writes(own, other) if other.is_dismissed else kind is not Relation.NONE
        if is_conflict and len(self._sightings) < MAX_SIGHTINGS:
            is_rebuild = kind is Relation.FORK and other.cluster_id != own.cluster_id  # this never ends by itself
            from_s = earlier.reported_from_s if earlier else now_s + (0 if is_rebuild else YIELD_TIME_S)
            self._sightings[_key(other)] = _Sighting(other, url, now_s, own.member_ids, from_s)

    def dismissal(self, own: Presence, around: Surroundings, last_write: LogPosition, crc: int | None) -> Dismissal:
        """Return the record for this member, which has stopped, given the last write in its log and its checksum."""
        if own.member_id in own.removed_ids:
            return Dismissal()
        twin = self.successor if self.successor and relation(own, self.successor) is Relation.TWIN else None
        is_fresh = twin and self._earlier_urls <= {*twin.peer_urls, *twin.lookup_urls} and own.has_moved
        if is_fresh and last_write <= self._first_log_end:
            own = replace(own, has_only_copied_writes=True)
        urls = dict.fromkeys([*around.urls_of(own.member_ids), *self.lineage.urls, *around.virtual_urls])
        record = Dismissal(replace(own, is_dismissed=True, last_write=last_write, last_write_crc=crc), tuple(urls))
        return record.after_meeting(filter(None, [self.successor]))

    def conflicts(self, own: Presence, now_s: float) -> list[Conflict]:
        """Return the conflicts that the operator must resolve."""
        return [
            _stranded(own, other, now_s - at_s > STALE_AFTER_S) if other.is_dismissed else _running(own, other, url)
            for other, url, at_s, _, from_s in self._sightings.values()
            if other.is_dismissed or (at_s >= from_s and relation(own, other) is not Relation.NONE)
        ]


def _key(other: Presence) -> tuple[int, int, tuple[str, ...]]:
    return other.cluster_id, other.member_id, other.peer_urls


def _label(other: Presence, url: str = "") -> str:
    return printable(f"{other.name or f'{other.member_id:x}'} at {next(iter(other.peer_urls), url)}")


def _stranded(own: Presence, other: Presence, is_stale: bool) -> Conflict:
    kind = "clone of" if other.cluster_id == own.cluster_id else "former member"
    return Conflict(
        f"the {kind} {_label(other)} has stopped, and may have acknowledged writes that this cluster lacks, up to "
        f"its log index {other.last_write.log_index}",
        f"on that machine, run {rejoin_command(next(iter(own.client_urls), ''))} to set those writes aside, or "
        f"{replace_command(own.cluster_id)} to continue with its data instead of this cluster's",
        is_stale,
    )


def _running(own: Presence, other: Presence, url: str) -> Conflict:
    where = "on a clone of a disk" if other.cluster_id == own.cluster_id else f"in cluster {other.cluster_id:x}"
    step = "save a snapshot if you need its data, run `dqlite-py service uninstall --data`, and join it again"
    if relation(own, other) is Relation.TWIN and other.is_sole_voter:
        step = f"run {rejoin_command(next(iter(own.client_urls), ''))}"
    return Conflict(
        f"the server {_label(other, url)} runs {where} with data of the same origin, so both sides may accept writes",
        f"decide which side to keep (see docs/conflicts.md). To keep this one, on each machine of the other, {step}",
    )
