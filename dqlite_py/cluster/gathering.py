"""Cluster bootstrap: the servers of one ``--initial-cluster`` create or find their cluster.

Each server listens on its peer port and probes all the others repeatedly, until one of them is a
member or all are present. The founder creates a cluster only when every listed server has reported
that it has no data, in two consecutive rounds and with the same disk id.

There is then a moment between the rounds at which no server had data: a server that had data would
either still have it, or would have lost its disk and with it the disk id. A server that was about
to enter another cluster abandons that attempt when the founder probes it. So of all the clusters
that one list ever creates, at most one can win a majority of the listed servers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from typing import Any

from dqlite_py.cluster import ids
from dqlite_py.cluster.beginning import Beginning, Origin, founding_member, joining_member
from dqlite_py.cluster.join import unambiguous
from dqlite_py.cluster.tokens import Token
from dqlite_py.cluster.visits import CERTIFICATES, FIRST_FRAME_BYTES, Key, key_of, receive, visit
from dqlite_py.errors import StartRefused
from dqlite_py.journal.datadir import Identity
from dqlite_py.peers.frames import FrameError, read_body
from dqlite_py.peers.outbound import address_of
from dqlite_py.records import dataclass
from dqlite_py.replica.catalog import unpack_member
from dqlite_py.replica.contract import Member
from dqlite_py.seams import Network, Stream
from dqlite_py.system.listening import why_not

log = logging.getLogger(__name__)


# --- messages and decisions (pure) ----------------------------------------------------------------
@dataclass(frozen=True)
class Roster:
    """The servers that ``--initial-cluster`` names, with their peer URLs."""

    servers: tuple[tuple[str, tuple[str, ...]], ...]
    cluster_token: str  # etcd's initial-cluster-token
    founds: bool = True  # false with ``--initial-cluster-state=existing``

    @cached_property
    def ids(self) -> Mapping[str, int]:
        """By name, the member id that each server gets in a new cluster, following etcd's rule."""
        return {name: ids.member_id(urls, self.cluster_token) for name, urls in self.servers}

    @cached_property
    def founder(self) -> str:
        """The name of the server that may create the cluster: the one with the smallest id."""
        return min(self.ids, key=lambda name: (self.ids[name], name))

    @cached_property
    def digest(self) -> bytes:
        """A hash that is equal on servers with the same list and flags, in any order."""
        listed = sorted((name, tuple(sorted(urls))) for name, urls in self.servers)
        told = (self.cluster_token, int(self.founds), tuple(listed))
        return sha256(unambiguous(told)).digest()

    def check(self) -> None:
        """Raise StartRefused if two listed servers would get the same member id."""
        if len(set(self.ids.values())) < len(self.servers):
            raise StartRefused(reason="--initial-cluster gives two servers the same peer URLs")


@dataclass(frozen=True, slots=True)
class Newcomer:
    """A server without data, as it describes itself in a peer probe."""

    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    mark: bytes
    roster: bytes  # see ``BootstrapRoster.digest``

    def to_list(self) -> list[Any]:
        """Return the description as plain values for msgpack."""
        return [self.name, self.peer_urls, self.client_urls, self.mark, self.roster]

    @classmethod
    def from_list(cls, values: Any) -> Newcomer:
        """Inverse of ``to_list``. Raises FrameError for malformed input."""
        match values:
            case [str(name), [*peer_urls], [*client_urls], bytes(mark), bytes(roster)] if all(
                isinstance(url, str) for url in (*peer_urls, *client_urls)
            ):
                return cls(name, tuple(peer_urls), tuple(client_urls), mark, roster)
            case _:
                raise FrameError("a server describes itself in a way that is not known here")


@dataclass(frozen=True, slots=True)
class Established:
    """The reply to a bootstrap probe from a server that already belongs to a cluster."""

    cluster_id: int
    member_id: int
    applied_index: int
    member_ids: frozenset[int]  # as of ``applied_index``
    origin: Origin | None  # only if it contains the prober's disk id
    token: str  # only for a founding member that authenticated by certificate


Answer = Newcomer | Established | str
"""The reply of one listed server, or a string with the reason why it gave none."""


@dataclass(frozen=True, slots=True)
class Found:
    """Bootstrap step: no server has data, so create the cluster if a second round confirms that."""

    others: Mapping[str, Newcomer]


@dataclass(frozen=True, slots=True)
class TakePlace:
    """Bootstrap step: the cluster was created with this server in it, so start as that member."""

    origin: Origin
    own: Member
    token: str


@dataclass(frozen=True, slots=True)
class Enter:
    """Bootstrap step: request admission through existing members, the most up to date first."""

    through: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Wait:
    """Bootstrap step: nothing can be done yet. ``reason`` says what is missing, and the remedy."""

    reason: str


Step = Found | TakePlace | Enter | Wait


def next_step(own: Newcomer, roster: Roster, answers: Mapping[str, Answer]) -> Step:
    """Decide the next step of a server without data, given the other servers' replies."""
    members = {name: one for name, one in answers.items() if isinstance(one, Established)}
    if members:
        return _towards(own, members)
    silent = {name: one for name, one in answers.items() if isinstance(one, str)}
    if not roster.founds:
        return Wait(
            "this server founds no cluster, as with --initial-cluster-state=existing, and no "
            f"member of one lets it in: {_listed(silent) or 'all are as new as this one'}"
        )
    if silent:
        return Wait(
            f"a cluster is founded once all of --initial-cluster are there; missing: "
            f"{_listed(silent)}; start them with the same --initial-cluster and --token"
        )
    newcomers = {name: one for name, one in answers.items() if isinstance(one, Newcomer)}
    others = [name for name, one in newcomers.items() if one.roster != own.roster]
    if others:
        return Wait(
            f"{', '.join(others)} has another --initial-cluster, --initial-cluster-state or "
            "--initial-cluster-token than this server; give all the same"
        )
    if len({own.mark, *(one.mark for one in newcomers.values())}) <= len(newcomers):
        return Wait(
            "two servers have a copy of one data directory; stop one, empty its and start it again"
        )
    if roster.founder == own.name:
        return Found(newcomers)
    return Wait(f"all are there; waiting for {roster.founder} to found the cluster")


def _towards(own: Newcomer, members: Mapping[str, Established]) -> Step:
    """Decide how to enter the existing cluster whose members have replied."""
    clusters = {one.cluster_id: name for name, one in members.items()}
    if len(clusters) > 1:
        found = ", ".join(f"{name} of {cluster:x}" for cluster, name in sorted(clusters.items()))
        return Wait(
            f"the listed servers are members of different clusters: {found}; list those of one"
        )
    best_first = sorted(members, key=lambda name: -members[name].applied_index)
    newest = members[best_first[0]]
    for one in members.values():
        place = one.origin.place_of(own.mark) if one.origin is not None else None
        # Do not start as a founding member that has been removed, according to the newest reply.
        if one.origin is not None and place is not None and place.id in newest.member_ids:
            return TakePlace(one.origin, place, one.token)
    return Enter(tuple(best_first))


def _listed(silent: Mapping[str, str]) -> str:
    return ", ".join(f"{name} ({reason})" for name, reason in sorted(silent.items()))


# --- probing and responding -----------------------------------------------------------------------

ASK = "ask"
ENTER = "enter"
RETRY_FIRST_S = 0.25
RETRY_LONGEST_S = 2.0
ASK_TIMEOUT_S = 3.0
ENTER_TIMEOUT_S = 15.0  # longer than the leader may take to admit
STEADY_S = 1.0  # shorter waits are not logged
VISITORS_MAX = 64
FIRST_FRAME_S = 5.0


@dataclass(frozen=True, slots=True)
class Proof:
    """The credential for this server's peer probes: a token or, if None, its certificate."""

    token: Token | None

    @property
    def key(self) -> Key:
        """The key that authenticates this server's peer probes."""
        return CERTIFICATES if self.token is None else key_of(self.token)

    def token_of_cluster(self, told: str) -> Token:
        """Return the configured cluster token, or else the one received from a member."""
        return Token.parse(told) if self.token is None else self.token


class Gathering:
    """Runs the bootstrap protocol for one server without data. Call ``run`` once."""

    def __init__(
        self,
        own: Newcomer,
        roster: Roster,
        proof: Proof,
        network: Network,
        listen_urls: Sequence[str],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._own = own
        self._roster = roster
        self._proof = proof
        self._network = network
        self._listen_addresses = [address_of(url) for url in listen_urls]
        self._random_bytes = random_bytes
        self._open = False
        self._visitors = 0
        # How often this server has reported to the founder that it has no data. A result obtained
        # before such a report may belong to a cluster that the founder does not know, and must be
        # discarded.
        self._founder_told = 0
        self._waiting = Waiting()

    async def run(self) -> Beginning:
        """Probe the other servers until this one is a member, and return its initial state.

        After returning, the server no longer reports that it has no data. There is no timeout, but
        the reason for waiting is logged. Raises StartRefused if the cluster rejects this server, or
        if a peer URL cannot be listened on.
        """
        stop = await self._network.listen(self._listen_addresses, self._accept)
        self._open = True
        pause_s = RETRY_FIRST_S
        try:
            while True:
                told = self._founder_told
                found = await self._attempt()
                if found is not None and told == self._founder_told:
                    return found
                # Jitter keeps servers that started together from invalidating each other's rounds
                # forever.
                await asyncio.sleep(pause_s * (1 + self._random_bytes(1)[0] / 255) / 2)
                pause_s = min(pause_s * 1.2, RETRY_LONGEST_S)
        finally:
            self._open = False
            stop()

    # --- incoming probes --------------------------------------------------------------------------
    async def _accept(self, stream: Stream) -> None:
        """Serve one incoming connection if it is a peer probe.

        A member's regular dial gets no response.
        """
        self._visitors += 1
        try:
            if self._open and self._visitors <= VISITORS_MAX:
                with suppress(TimeoutError, OSError):
                    async with asyncio.timeout(FIRST_FRAME_S):
                        first = await read_body(stream, FIRST_FRAME_BYTES)
                    keys = [self._proof.key]
                    await receive(stream, first, keys, self._random_bytes, self._answer)
        finally:
            self._visitors -= 1
            stream.close()

    async def _answer(self, _key: Key, request: list[Any]) -> list[Any]:
        match request:
            case [str(_), values]:
                visitor = Newcomer.from_list(values)
            case _:
                raise FrameError("a visitor asks for what is not known here")
        if not self._open:
            raise ConnectionError("about to become a member")
        if visitor.name == self._roster.founder:
            self._founder_told += 1
        return ["newcomer", self._own.to_list()]

    # --- outgoing probes --------------------------------------------------------------------------
    async def _attempt(self) -> Beginning | None:
        """Run one round of probes and act on it; return the initial state, or None."""
        step = next_step(self._own, self._roster, await self._ask_all())
        match step:
            case Found():
                again = next_step(self._own, self._roster, await self._ask_all())
                return self._found(step.others) if again == step else None
            case TakePlace():
                token = self._proof.token_of_cluster(step.token)
                log.info("taking the place in the cluster that was founded with this server")
                return founding_member(step.own, step.origin, token)
            case Enter():
                return await self._enter(step.through)
            case Wait():
                self._waiting.because(step.reason)
                return None

    async def _ask_all(self) -> Mapping[str, Answer]:
        others = [one for one in self._roster.servers if one[0] != self._own.name]
        async with asyncio.TaskGroup() as tasks:
            asked = {name: tasks.create_task(self._ask(name, urls)) for name, urls in others}
        return {name: task.result() for name, task in asked.items()}

    async def _ask(self, name: str, urls: Sequence[str]) -> Answer:
        """Probe the server ``name``, and return its reply or the reason why there is none."""
        try:
            match await self._visit(urls, ASK, ASK_TIMEOUT_S):
                case ["newcomer", values]:
                    found = Newcomer.from_list(values)
                    if found.name != name:
                        return f"{urls[0]} leads to {found.name}"
                    return found
                case ["settled", *values]:
                    return _established(values)
                case _:
                    return f"{urls[0]}: an answer that is not known here"
        except OSError as error:
            return f"{urls[0]}: {why_not(error) or 'no answer'}"
        except (ValueError, TypeError):
            return f"{urls[0]}: an answer that is not known here"

    async def _visit(self, urls: Sequence[str], wish: str, timeout_s: float) -> list[Any]:
        """Send a probe to each of ``urls`` until one responds; else raise the last OSError."""
        request = [wish, self._own.to_list()]
        for url in urls[:-1]:
            with suppress(OSError):
                return await self._visit_one(url, request, timeout_s)
        return await self._visit_one(urls[-1], request, timeout_s)

    async def _visit_one(self, url: str, request: list[Any], timeout_s: float) -> list[Any]:
        async with asyncio.timeout(timeout_s):
            return await visit(self._network, url, self._proof.key, request, self._random_bytes)

    def _found(self, others: Mapping[str, Newcomer]) -> Beginning:
        """Return the initial state of a new cluster, which exists once that state is stored."""
        roster = self._roster
        everyone = {self._own.name: self._own, **others}
        members = tuple(
            sorted(
                (
                    Member(roster.ids[name], name, urls, everyone[name].client_urls, False)
                    for name, urls in roster.servers
                ),
                key=lambda one: one.id,
            )
        )
        marks = {roster.ids[name]: one.mark for name, one in everyone.items()}
        by_certificate = self._proof.token is None
        origin = Origin(ids.new_cluster_id(self._random_bytes), members, marks, by_certificate)
        token = self._proof.token or Token.generate(self._random_bytes)
        own = next(one for one in members if one.name == self._own.name)
        return founding_member(own, origin, token)

    async def _enter(self, through: Sequence[str]) -> Beginning | None:
        """Request admission through each member in turn; return None if not admitted yet."""
        urls, reasons = dict(self._roster.servers), []
        for name in through:
            try:
                answer = await self._visit(urls[name], ENTER, ENTER_TIMEOUT_S)
                match answer:
                    case ["entered", *values]:
                        return self._entered(*values)
                    case ["refused", str(reason), False]:
                        raise StartRefused(reason=f"{reason} (says the cluster of {name})")
                    case ["refused", str(reason), _]:
                        reasons.append(f"{name}: {reason}")
                    case _:
                        raise ValueError(answer)
            except OSError as error:
                reasons.append(f"{name} at {urls[name][0]}: {why_not(error) or 'no answer'}")
            except (ValueError, TypeError):
                reasons.append(f"{name} gives an answer that is not known here")
        self._waiting.because(f"the cluster does not let this server in yet; {'; '.join(reasons)}")
        return None

    def _entered(
        self, cluster_id: int, member_id: int, members: list[Any], origin: Any, token: str
    ) -> Beginning:
        return joining_member(
            Identity(cluster_id, member_id, self._own.name),
            [unpack_member(one) for one in members],
            self._proof.token_of_cluster(token),
            None if origin is None else Origin.from_list(origin),
        )


class Waiting:
    """Logs why the bootstrap is waiting, whenever a new reason has lasted a while."""

    def __init__(self) -> None:
        self._reason = self._told = ""
        self._since_s = 0.0

    def because(self, reason: str) -> None:
        """Record the reason for waiting, and log it if it is new and has lasted long enough."""
        now_s = asyncio.get_running_loop().time()
        if reason != self._reason:
            self._reason, self._since_s = reason, now_s
        if reason != self._told and now_s - self._since_s >= STEADY_S:
            self._told = reason
            log.warning("not a member yet", extra={"reason": reason})


def _established(values: list[Any]) -> Established:
    match values:
        case [int(cluster_id), int(member_id), int(applied_index), [*ids], origin, str(token)]:
            known = None if origin is None else Origin.from_list(origin)
            return Established(cluster_id, member_id, applied_index, frozenset(ids), known, token)
        case _:
            raise FrameError("an answer that is not known here")
