"""Whom this member reaches and who reaches it, and what is done about those who are missing."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgpack

from dqlite_py.config import DEFAULT_PEER_URLS
from dqlite_py.config.data_directory import PEER_URLS_FILE
from dqlite_py.errors import (
    BadLeaderTransferee,
    DiskFull,
    DqliteError,
    NoLeader,
    NotLeader,
    PeerUnreachable,
    PeerUrlExists,
    RequestTimeout,
)
from dqlite_py.peers.contract import FeatureVersion, Versions
from dqlite_py.peers.outbound import address_of
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode
from dqlite_py.records import dataclass
from dqlite_py.replica.catalog import Catalog, CatalogHistory
from dqlite_py.replica.contract import Calls, Member
from dqlite_py.seams import Clock, Disk, Worker, replace_file

if TYPE_CHECKING:
    from dqlite_py.replica.leadership import Leadership
    from dqlite_py.replica.membership import Membership
    from dqlite_py.replica.owned_tasks import OwnedTasks

PATIENCE_S: Final = 3.0
"""What lasts no longer belongs to starting, stopping and electing."""


IF_MAJORITY_GONE: Final = (
    "if a majority is gone for good, stop this server and start it once with --cluster-reset: that "
    "makes a cluster of it alone"
)
IF_WITNESS_ALONE: Final = "if it is gone for good, see docs/recovery.md: a witness cannot be reset"
IF_WITNESS_OVERFLOWED: Final = (
    "if the witness logs that a server lacks more than it keeps, start the server that is down; "
    "if that one is gone for good, see docs/recovery.md"
)
IF_HANDSHAKE_FAILS: Final = (
    "a process listens at that address, so the member is probably running: check the peer "
    "certificates, the token and the clock on both sides, and the log of that member"
)


class Absences:
    """The members to which no connection stands, and why; each is told once it lasts."""

    def __init__(
        self,
        clock: Clock,
        history: CatalogHistory,
        warn: Callable[[str, dict[str, Any]], None],
    ) -> None:
        self._clock = clock
        self._history = history
        self._warn = warn
        self._missing: dict[int, tuple[float, str]] = {}  # since when, and the last reason
        self._told: dict[int, tuple[str, str]] = {}  # the last reason and remedy logged

    def connect(self, transport: PeerTransport, raw: RawNode) -> None:
        """Provide the parts whose state decides which remedy applies; call before ``check``."""
        self._transport = transport
        self._raw = raw

    def lost(self, member_id: int, reason: str) -> None:
        """There is no connection, and this is why; again when the reason changes."""
        since_s, _ = self._missing.get(member_id, (self._clock.now_s(), ""))
        self._missing[member_id] = since_s, reason

    def back(self, member_id: int) -> None:
        """The connection stands."""
        self._missing.pop(member_id, None)
        self._told.pop(member_id, None)

    def check(self) -> None:
        """Warn of members that have been missing for long, once, and again when the reason changes.

        Costs nothing while there are none; to be called every tick.
        """
        if not self._missing:
            return
        now_s = self._clock.now_s()
        for member_id, (since_s, reason) in list(self._missing.items()):
            member = self._history.latest.catalog.member(member_id)
            if member is None:
                self.back(member_id)  # it has left
            elif now_s - since_s >= PATIENCE_S:
                remedy = self._remedy(member_id)
                if self._told.get(member_id) == (reason, remedy):
                    continue
                self._told[member_id] = reason, remedy
                self._warn(
                    "a member can not be reached",
                    {
                        "peer": f"{member_id:x}",
                        "peer_name": member.name,
                        "reason": reason,
                        "remedy": remedy,
                    },
                )

    def _remedy(self, member_id: int) -> str:
        """Return the advice for a missing member; a destructive step only where it applies."""
        if member_id in self._transport.listening():
            return IF_HANDSHAKE_FAILS
        catalog = self._history.latest.catalog
        voters = [one.id for one in catalog.members if not one.is_learner]
        leader = catalog.member(self._raw.leader_id)
        if sum(one not in self._missing for one in voters) <= len(voters) // 2:
            advice = self.without_quorum()
        elif leader is not None and leader.is_witness:
            advice = IF_WITNESS_OVERFLOWED
        else:
            advice = f"if it is gone for good, run `dqlite-py member remove {member_id:x}`"
        return f"start it, wherever it is now; {advice}"

    def without_quorum(self) -> str:
        """Return the advice for a member that is not connected to a majority.

        A reset is offered only if this member can be reset and no missing member shows a sign of
        life: a failed handshake, or a connection in the other direction.
        """
        catalog, transport = self._history.latest.catalog, self._transport
        alive = (transport.listening() | transport.inbound_members()) - transport.connected()
        if names := [_called(one) for one in catalog.members if one.id in alive]:
            return (
                f"repair the connection to {', '.join(names)} first, which is running: check the "
                "peer certificates, the token and the firewall"
            )
        own = catalog.member(self._raw.id)
        return IF_WITNESS_ALONE if own is not None and own.is_witness else IF_MAJORITY_GONE

    def reason(self, member: Member) -> str:
        """Return why a member is missing, with the address that was dialled."""
        default = f"{','.join(member.peer_urls)}: not reached yet"
        return self._missing.get(member.id, (0.0, default))[1]


@dataclass(frozen=True, slots=True)
class Wait:
    """Why something does not happen, and what an operator can do about it."""

    reason: str
    remedy: str


class Neighbours:
    """The other members as this one sees them. Event loop only."""

    def __init__(
        self,
        member_id: int,
        raw: RawNode,
        history: CatalogHistory,
        transport: PeerTransport,
        absences: Absences,
        spoken: Versions,
    ) -> None:
        """``spoken`` is what this member speaks of the peer protocol."""
        self.member_id = member_id
        self.raw = raw
        self.transport = transport
        self._history = history
        self._absences = absences
        self._spoken = spoken

    @property
    def catalog(self) -> Catalog:
        """Who is a member, as applied here."""
        return self._history.latest.catalog

    def spoken_by_all(self) -> int:
        """Return the highest version of the peer protocol that all members speak, as last heard.

        The lowest is assumed of a member that has not connected since this one started.
        """
        introductions = self.transport.introductions()
        others = [one.id for one in self.catalog.members if one.id != self.member_id]
        heard = [introductions[one].version for one in others if one in introductions]
        all_heard = len(heard) == len(others)
        return min([self._spoken.highest, *heard]) if all_heard else self._spoken.lowest

    def members_before(self, version: int) -> list[Member]:
        """Return who does not speak this version, as last heard since this member started."""
        said = self.transport.introductions()
        return [
            one
            for one in self.catalog.members
            if one.id != self.member_id and (one.id not in said or said[one.id].version < version)
        ]

    def has_older_than(self, version: int) -> bool:
        """Whether a member was heard, when it last connected, that does not speak ``version``."""
        introductions = self.transport.introductions()
        return any(
            introductions[one.id].version < version
            for one in self.catalog.members
            if one.id in introductions
        )

    def why_not_ready(self) -> Wait:
        """Return what this member waits for if it does not serve yet."""
        catalog, leader_id = self.catalog, self.raw.leader_id
        reached = self.transport.connected() | {self.member_id}
        own, leader = catalog.member(self.member_id), catalog.member(leader_id)
        if leader is None:
            return self._why_no_leader(own, reached)
        if leader.id not in reached:
            reason = self._absences.reason(leader)
            return Wait(
                f"the leader {_called(leader)} can not be reached: {reason}",
                "see that this server can connect to that address",
            )
        if leader.is_witness:
            return Wait(
                f"the witness {_called(leader)} leads until a server has caught up from its log",
                IF_WITNESS_OVERFLOWED,
            )
        if own is None or own.is_learner:
            return Wait(
                f"the leader {_called(leader)} has not made this member a voter yet",
                "it does so once this member has its data; `dqlite-py status` shows how far it is",
            )
        return Wait(
            f"the leader {_called(leader)} has not answered yet",
            "`dqlite-py status` shows what keeps it",
        )

    def _why_no_leader(self, own: Member | None, reached: frozenset[int]) -> Wait:
        members = sorted(self.catalog.members, key=lambda member: member.name)
        voters = [member for member in members if not member.is_learner]
        missing = [member for member in voters if member.id not in reached]
        if len(voters) - len(missing) <= len(voters) // 2:
            why = "; ".join(f"{_called(one)} at {self._absences.reason(one)}" for one in missing)
            urls = ",".join(f"{one.name}=URL" for one in missing)
            return Wait(
                f"no leader, for a majority of {len(voters)} voters is needed. Not reached: {why}",
                f"start them; where all have moved, restart this one with --initial-cluster={urls}"
                f"; {self._absences.without_quorum()}",
            )
        if own is not None and not self.transport.inbound_members():
            urls = ",".join(own.peer_urls)
            return Wait(
                f"no other member connects to this one, which is listed at {urls}",
                "start this one with a --listen-peer-urls that they reach; if the list is wrong, "
                f"run `dqlite-py member update {own.id:x} --peer-urls URL` on another member",
            )
        return Wait("no leader has been elected yet", "see what the other members log")


def _called(member: Member) -> str:
    return f"{member.name or 'without a name'} ({member.id:x})"


METHOD: Final = "peers.met"  # answers with [[member id, [peer URL, ...]], ...]


class Whereabouts:
    """Finds members that have moved through others that have met them.

    Two members that have both moved know each other's old address only. Each finds a third that
    stayed where it was, tells it where it is now, and asks it for the other.
    """

    def __init__(self, transport: PeerTransport, router: Calls) -> None:
        self._transport = transport
        router.register(METHOD, self._serve)

    async def run(self) -> None:
        """Look every few seconds whether a member is missing."""
        while True:
            await asyncio.sleep(PATIENCE_S)
            transport = self._transport
            if transport.peers() - transport.connected():
                await self._ask()

    async def _ask(self) -> None:
        """Ask everybody who is there and speaks a version that knows the answer."""
        transport = self._transport
        introductions = transport.introductions()
        for member_id in sorted(transport.connected() & introductions.keys()):
            if introductions[member_id].version < FeatureVersion.INTRODUCTIONS:
                continue
            try:
                answer = await transport.call(member_id, METHOD, b"", PATIENCE_S)
            except DqliteError:  # whoever does not answer is asked again while one is missing
                continue
            for missing, urls in msgpack.unpackb(answer):
                transport.also_dial(missing, urls)

    async def _serve(self, _payload: bytes) -> bytes:
        met = self._transport.introductions().items()
        answer: bytes = msgpack.packb([[one, list(said.peer_urls)] for one, said in met])
        return answer


class UnansweredLeader:
    """Gives leadership away for a member that hears this one and can not answer it.

    A member that can not be told where this one has moved dials it where it was listed. It would
    learn the new place from the log, but it applies only what it has acknowledged. Under a leader
    that it can answer it catches up.
    """

    def __init__(
        self,
        neighbours: Neighbours,
        leadership: Leadership,
        membership: Membership,
        tasks: OwnedTasks,
        clock: Clock,
        report: Callable[[str, dict[str, Any]], None],
    ) -> None:
        self._neighbours = neighbours
        self._leadership = leadership
        self._membership = membership
        self._tasks = tasks
        self._clock = clock
        self._report = report
        self._since_s: dict[int, float] = {}
        self._helped: set[int] = set()  # once each: another leader may have moved as well

    def check(self) -> None:
        """Look whether there is such a member; to be called every tick."""
        deaf = self._unanswering() if self._leadership.serving else set()
        now_s = self._clock.now_s()
        self._since_s = {one: self._since_s.get(one, now_s) for one in deaf}
        for member_id, since_s in self._since_s.items():
            if now_s - since_s >= PATIENCE_S and member_id not in self._helped:
                self._helped.add(member_id)
                self._tasks.spawn(self._step_aside(member_id))
                return

    def _unanswering(self) -> set[int]:
        transport = self._neighbours.transport
        silent = transport.connected() - transport.inbound_members()
        if not silent or self._neighbours.spoken_by_all() >= FeatureVersion.INTRODUCTIONS:
            return set()
        return set(silent)

    async def _step_aside(self, member_id: int) -> None:
        progress = self._neighbours.raw.progress
        answering = self._neighbours.transport.inbound_members()
        heirs = [
            member.id
            for member in self._neighbours.catalog.members
            if not (member.is_learner or member.is_witness)
            and member.id in answering
            and member.id in progress
        ]
        if not heirs:
            return
        self._report(
            "leadership is offered: a member of an older version can not answer this one",
            {"peer": f"{member_id:x}"},
        )
        with suppress(NotLeader, BadLeaderTransferee, RequestTimeout):
            await self._membership.hand_over(max(heirs, key=lambda heir: progress[heir].match))


FORMAT: Final = 1


class OwnAddresses:
    """Puts where this member wants to be reached into the member list when it has moved.

    The member list says where others dial a member. As in etcd, ``member update`` is what lasts,
    and the URLs a member is started with count when it founds or joins a cluster. They count once
    more when they are others than at the last start, which a file remembers: then it has moved.
    """

    def __init__(
        self,
        urls: Sequence[str],
        folder: str,
        disk: Disk,
        files: Worker,
        neighbours: Neighbours,
        router: Calls,
        clock: Clock,
        timeout_s: float,
    ) -> None:
        """``urls`` are those of this start, ``folder`` is the data directory."""
        self._urls = urls
        self._path = f"{folder}/{PEER_URLS_FILE}"
        self._disk = disk
        self._files = files
        self._neighbours = neighbours
        self._router = router
        self._clock = clock
        self._timeout_s = timeout_s
        self._last: list[str] | None = None  # once it has been read
        self._unreached_since_s: float | None = None

    async def publish(self) -> bool:
        """Put this member's URLs into the member list if it has moved since its last start.

        Returns False if that can not be said yet, or if the list has one of them for another
        member, which may have to move first. Raises DiskFailed, and as ``Replica.update_member``.
        """
        if not self._urls:
            return True
        if self._last is None:
            self._last = await self._files.run(self._load)
        record = self._neighbours.catalog.member(self._neighbours.member_id)
        if record is not None and set(record.peer_urls) != set(self._urls):
            has_moved = self._has_moved(record)
            if has_moved is None:
                return False
            if has_moved:
                try:
                    await self._update(record.id)
                except PeerUrlExists:
                    return False
        if set(self._last) != set(self._urls):
            with suppress(DiskFull):  # the file is a hint, and the next start writes it
                await self._files.run(self._store)
                self._last = list(self._urls)
        return True

    def _has_moved(self, record: Member) -> bool | None:
        """Tell whether the settings are newer than the member list; None if it is too early.

        Data of versions that did not write the file say nothing of the last start, and an operator
        may have changed the list since: then it stands if anybody reaches this member by it.
        """
        if self._last:
            return set(self._last) != set(self._urls)
        transport = self._neighbours.transport
        if len(self._neighbours.catalog.members) == 1:
            # `snapshot restore --data-dir` leaves the default if it is given no address.
            return set(record.peer_urls) == set(DEFAULT_PEER_URLS)
        if reached_at := transport.reached_at():
            return not reached_at & {"", *map(address_of, record.peer_urls)}
        now_s = self._clock.now_s()
        if not transport.connected():
            self._unreached_since_s = None
        elif self._unreached_since_s is None:
            self._unreached_since_s = now_s
        elif now_s - self._unreached_since_s >= PATIENCE_S:
            return True
        return None

    async def _update(self, member_id: int) -> None:
        """Have the leader change the list, even if it can not say that it leads.

        A leader of a version that dials members only where they are listed never reaches one that
        has moved, but is reached by it.
        """
        transport, method = self._neighbours.transport, "member.update"
        request = msgpack.packb([member_id, list(self._urls), None, None])
        if self._neighbours.raw.leader_id:
            await self._router.call_leader(method, request, self._timeout_s)
            return
        for other in sorted(transport.connected()):
            with suppress(NotLeader, PeerUnreachable):
                await transport.call(other, method, request, self._timeout_s)
                return
        raise NoLeader

    def _load(self) -> list[str]:
        try:
            document: Any = json.loads(self._disk.read(self._path))
        except (FileNotFoundError, ValueError):  # a hint: without one the member list decides
            return []
        match document:
            case {"format": int(version), "peer_urls": list(urls)} if version == FORMAT:
                return [str(url) for url in urls]
            case _:
                return []

    def _store(self) -> None:
        document = {"format": FORMAT, "peer_urls": list(self._urls)}
        replace_file(self._disk, self._path, json.dumps(document).encode() + b"\n")
