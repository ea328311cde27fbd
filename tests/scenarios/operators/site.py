"""A model of machines, their disks and their network. Raft is reduced to elections and copying whole logs."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any
from urllib.parse import urlsplit

from dqlite_py.admin.recovery.decisions import Progress
from dqlite_py.cluster.presence import Lineage, LogPosition
from dqlite_py.replica.contract import Member

NO_LINK = ""


@dataclass(frozen=True)
class Log:
    members: tuple[Member, ...]
    end: LogPosition
    last_write: LogPosition = field(default_factory=LogPosition)
    writes: frozenset[int] = frozenset()
    removed: tuple[int, ...] = ()
    write_by_index: dict[int, int] = field(default_factory=dict)
    k3s_token: str = ""
    nodes: dict[str, str] = field(default_factory=dict)  # the release of each k3s server

    def write_at(self, index: int) -> int:
        return self.write_by_index.get(index, 0)

    def then(self, terms: int = 0, **changes) -> Log:
        return replace(self, end=LogPosition(self.end.term + terms, self.end.log_index + 1), **changes)

    def member(self, member_id: int) -> Member | None:
        return next((one for one in self.members if one.id == member_id), None)

    def others(self, member_id: int) -> tuple[Member, ...]:
        return tuple(one for one in self.members if one.id != member_id)


@dataclass
class Data:
    """A data directory. Its values are never changed in place, so a shallow copy is a clone."""

    cluster_id: int
    member_id: int
    log: Log
    peer_url: str
    parent_cluster_id: int = 0
    former: frozenset[int] = frozenset()
    lookup_urls: dict[int, tuple[str, ...]] = field(default_factory=dict)
    lineage: Lineage = field(default_factory=Lineage)
    dismissal: Any = None
    has_diverged: bool = False  # Raft has found that the leader lacks entries that this member has committed
    left_behind: frozenset[str] = frozenset()  # for the rules only: URLs of the machines that this data has parted from
    kept_k3s_tokens: tuple[str, ...] = ()
    used_k3s_tokens: frozenset[str] = frozenset()  # for the rules only


@dataclass(eq=False)
class Machine:
    name: str
    address: str
    switch: str = "main"  # machines on one switch reach each other
    host_name: str = ""  # if the operator has changed it
    is_on: bool = True
    data: Data | None = None
    process: Any = None
    leader: Machine | None = None
    is_stopped: bool = False  # by the operator, until the next boot
    is_held: bool = False
    progress: Progress | None = None
    recoveries: dict[tuple[str, str], str] = field(default_factory=dict)  # command lines, by operation and request
    rejoined_from: frozenset[int] = frozenset()

    @property
    def peer_url(self) -> str:
        return f"https://{self.address}:2380"

    @property
    def client_url(self) -> str:
        return f"https://{self.address}:2379"

    @property
    def lookup_url(self) -> str:
        return f"https://{self.name}:2380"

    def as_member(self, member_id: int, name: str = "") -> Member:
        return Member(member_id, name or self.host_name or self.name, (self.peer_url,), (self.client_url,), False)

    def stop(self) -> None:
        self.process = self.leader = None


class Site:
    def __init__(self, size: int) -> None:
        self.machines = [Machine(f"n{number}", f"10.0.0.{number}") for number in range(1, size + 1)]
        self.now_s = 0.0
        self.ids = count(0x10)
        self.backups: list[Data] = []
        self.given_up: set[int] = set()
        self.acknowledged: defaultdict[int, set[int]] = defaultdict(set)  # by cluster id
        self.split_clusters: set[int] = set()  # an outdated copy of a disk has helped to form a second quorum
        self.history: list[str] = []
        self._hosts: dict[str, str] = {}

    def running(self) -> list[Machine]:
        return sorted((one for one in self.machines if one.process), key=lambda one: one.process.started_s)

    def leaders(self) -> list[Machine]:
        return [one for one in self.machines if one.leader is one]

    def group(self, leader: Machine) -> list[Machine]:
        return [one for one in self.machines if one.leader is leader]

    def dial(self, source: Machine, url: str) -> Machine | None:
        """Return the machine whose server accepts a connection."""
        host = self._hosts.get(url) or self._hosts.setdefault(url, urlsplit(url).hostname)
        for one in self.machines:
            if one.process and host in (one.address, one.name):
                return one if one is source or one.switch == source.switch != NO_LINK else None
        return None

    def found(self, source: Machine, member: Member) -> list[Machine]:
        """Return the servers with a member's id that a server reaches, in whichever cluster they are."""
        urls = (*member.peer_urls, *source.data.lookup_urls.get(member.id, ()))
        return [one for url in urls if (one := self.dial(source, url)) and one.data.member_id == member.id]

    def peers(self, own: Machine) -> dict[int, Machine]:
        """Return the connected members by id. Of two processes with one id, the older has the connection."""

        def dials(source: Machine, target: Machine) -> bool:
            member = source.data.log.member(target.data.member_id)
            return bool(member) and target in self.found(source, member)

        data = own.data
        listed = {one.id for one in data.log.others(data.member_id)}
        same = (one for one in self.running()[::-1] if one.data.cluster_id == data.cluster_id)
        return {
            one.data.member_id: one
            for one in same
            if one.data.member_id in listed and (dials(own, one) or dials(one, own))
        }

    def replicate(self) -> None:
        """Elect leaders, and bring their followers up to date."""
        led = self.leaders()
        for machine in self.machines:
            machine.leader = None
        for own in sorted(self.running(), key=lambda one: (one.data.log.end, one in led), reverse=True):
            if own.leader or not own.process:
                continue
            log = own.data.log
            voters = [one for one in self.peers(own).values() if not one.leader and one.data.log.end <= log.end]
            if 2 * (1 + len(voters)) > len(log.members):
                self._lead(own, voters, log if own in led else log.then(terms=1))

    def _lead(self, leader: Machine, followers: list[Machine], log: Log) -> None:
        if diverged := [one for one in followers if one.data.log.writes - log.writes]:
            for one in diverged:
                one.data.has_diverged = True
                one.stop()
            return
        if followers and not self.acknowledged[leader.data.cluster_id] <= log.writes:
            self.split_clusters.add(leader.data.cluster_id)
        group = {one.data.member_id: one for one in (leader, *followers)}
        members = tuple(group[one.id].as_member(one.id, one.name) if one.id in group else one for one in log.members)
        for one in group.values():
            one.leader, one.data.peer_url = leader, one.peer_url
            one.data.lookup_urls = one.data.lookup_urls | {key: (peer.lookup_url,) for key, peer in group.items()}
        self.commit(leader, log if members == log.members else log.then(members=members))

    def commit(self, leader: Machine, log: Log) -> None:
        for one in self.group(leader):
            one.data.log = log

    def write(self, leader: Machine) -> None:
        log = leader.data.log.then(writes=leader.data.log.writes | {next(self.ids)})
        write_by_index = log.write_by_index | {log.end.log_index: max(log.writes)}
        self.commit(leader, replace(log, last_write=log.end, write_by_index=write_by_index))
        self.acknowledged[leader.data.cluster_id] |= log.writes

    def discard(self, machine: Machine) -> None:
        """Delete a machine's data, or set it aside, in a command that says so."""
        if machine.data:
            elsewhere = [one.data.log.writes for one in self.machines if one.data and one is not machine]
            self.given_up |= machine.data.log.writes.difference(*elsewhere)
        machine.stop()
        machine.data = None
