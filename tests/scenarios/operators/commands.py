"""The commands that an operator types. Each checks that its success is what it claims (rule 3)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from types import SimpleNamespace

from dqlite_py.admin.installer import departure
from dqlite_py.admin.recovery import procedures
from dqlite_py.admin.recovery.decisions import (
    Announcement,
    Observation,
    Operation,
    OwnState,
    Peer,
    Progress,
    require_free_place,
)
from dqlite_py.cluster.admission import RejectJoin, decide_admission
from dqlite_py.cluster.join_protocol import JoinRequest
from dqlite_py.cluster.presence import Lineage, LogPosition
from dqlite_py.errors import StartRefused
from tests.scenarios.operators import product
from tests.scenarios.operators.site import NO_LINK, Data, Log, Machine, Site


class Killed(BaseException):
    """Ends a command as the end of a login session can, without running its handlers."""


def advance(site: Site, *steps_s: float) -> None:
    for step_s in steps_s:
        site.now_s += step_s
        for one in site.machines:
            if one.is_on and one.data and not (one.is_held or one.is_stopped or one.data.has_diverged):
                product.run_server(site, one)
        site.replicate()


def run(site: Site, own: Machine, line: str, *, effects: int = -1) -> str:
    """Run a command line without its program, and return its error or "". A recovery is killed after ``effects``."""
    words, error = line.split(), ""
    options = dict(zip(words[2::2], words[3::2], strict=False))
    site.history.append(f"{own.name}# {line}")
    try:
        match words:
            case ["service", "install", "--server", url, *_]:
                _install(site, own, url)
            case ["service", "install", *_]:
                _create(site, own, options)
            case ["service", "uninstall", "--data"]:
                _uninstall(site, own)
            case ["member", "remove", member_id]:
                _remove(site, own.leader, int(member_id, 16))
            case ["service", operation, *_]:
                _Recovery(site, own, line, Operation(operation), options, effects).run()
            case _:
                raise AssertionError(f"rule 4: the model does not know the advised command `{line}`")
    except (StartRefused, Killed) as failure:
        site.history.append(f"    {(error := str(failure))}")
    site.replicate()
    return error


def _create(site: Site, own: Machine, options: dict[str, str]) -> None:
    member = own.as_member(next(site.ids))
    data = Data(next(site.ids), member.id, Log((member,), LogPosition(1, 1)), own.peer_url)
    if "--restore" in options:
        backup = site.backups[int(options["--restore"])]
        urls = tuple(one.peer_urls[0] for one in backup.log.members)
        if any(site.dial(own, url) for url in urls):
            raise StartRefused(reason="a cluster runs where the backup's servers were")
        data.log = backup.log.then(members=(member,), removed=())
        data.parent_cluster_id, data.left_behind = backup.cluster_id, frozenset(urls)
        data.lineage = Lineage(urls=urls)
    own.data = data
    advance(site, 1)


def _install(site: Site, own: Machine, url: str) -> None:
    server = site.dial(own, url)
    if own.data:
        product.check_join(site, own, url)
        is_twin = server is not own and server.data.member_id == own.data.member_id
        assert not is_twin, "rule 3: a join succeeded, but both machines run as one member"
    else:
        _join(site, own, server)
    advance(site, 1)


def _join(site: Site, own: Machine, server: Machine | None) -> None:
    site.replicate()
    if not (leader := server and server.leader):
        raise StartRefused(reason="cannot join without a leader")
    member, theirs = own.as_member(next(site.ids)), leader.data
    decision = decide_admission(theirs.log.members, JoinRequest(member.name, member.peer_urls, member.client_urls))
    if isinstance(decision, RejectJoin):
        raise StartRefused(reason=decision.reason)
    site.commit(leader, theirs.log.then(members=(*theirs.log.members, member)))
    own.data = Data(theirs.cluster_id, member.id, theirs.log, own.peer_url, theirs.parent_cluster_id)


def _remove(site: Site, leader: Machine | None, member_id: int) -> None:
    if not leader or not (log := leader.data.log).member(member_id) or len(log.members) == 1:
        raise StartRefused(reason="cannot remove that member")
    site.commit(leader, log.then(members=log.others(member_id), removed=(*log.removed, member_id)))
    advance(site, 0)


def _uninstall(site: Site, own: Machine) -> None:
    if data := own.data:
        reached = [own, *(site.dial(own, one.client_urls[0]) for one in data.log.members)]
        servers = [one for one in reached if one and one.process and one.data.cluster_id == data.cluster_id]
        newest = max(servers, key=lambda one: one.data.log.end, default=None)
        up = {key for one in servers for key in (one.data.member_id, *site.peers(one))}
        listed = newest.data.log.members if newest else ()
        members = tuple(departure.Member(one.id, one.name, is_up=one.id in up) for one in listed)
        urls = [listed.client_urls[0] for one in servers if (listed := one.data.log.member(data.member_id))]
        if product.decide_departure(site, own, members, urls).removals and newest.leader:
            hit = [one for one in site.group(newest.leader) if one.data.member_id == data.member_id]
            assert hit in ([], [own]), "rule 3: an uninstallation removed another machine from its cluster"
            _remove(site, newest.leader, data.member_id)
    site.discard(own)
    own.progress, own.is_held, own.is_stopped, own.rejoined_from = None, False, False, frozenset()


@dataclass
class _Recovery:
    """The ``Machine`` and the ``NewCluster`` of the real procedures. tests/cli covers concurrent commands."""

    site: Site
    own: Machine
    line: str
    operation: Operation
    options: dict[str, str]
    effects: int

    @property
    def request(self) -> str:
        return self.options.get("--backup", "")

    def run(self) -> None:
        site, own = self.site, self.own
        if self.operation is not Operation.REJOIN:
            procedures.recover(self, self)
            return

        def observe() -> Observation:
            return product.observe_server(site, own, self.state(), self.options["--server"])

        server = site.dial(own, self.options["--server"])
        procedures.rejoin(
            self,
            SimpleNamespace(
                observe=observe,
                check=partial(require_free_place, own.host_name or own.name, ""),
                prepare_join=self._set_aside,
            ),
        )
        assert own.data.cluster_id == server.data.cluster_id, "rule 3: a rejoin succeeded outside the cluster"
        assert own is server or own.data.member_id != server.data.member_id, "rule 3: a rejoin left a clone"

    def _effect(self) -> None:
        self.effects -= 1
        if self.effects == -1:
            raise Killed("killed")

    def _set_aside(self) -> None:
        self._effect()
        self.own.rejoined_from |= {self.own.data.cluster_id} if self.own.data else set()
        self.site.discard(self.own)

    def state(self) -> OwnState:
        own, data = self.own, self.own.data
        state = OwnState(0, own.rejoined_from, not (own.is_held or own.is_stopped), False, own.is_held, own.progress)
        if not data:
            return state
        former = {*own.rejoined_from, *(one.cluster_id for one in data.lineage.branches)} - {data.cluster_id}
        ids = {"cluster_id": data.cluster_id, "member_id": data.member_id, "former_cluster_ids": former}
        return replace(state, **ids, dismissal=data.dismissal)

    def save(self, progress: Progress) -> None:
        self._effect()
        self.own.progress = progress
        self.own.recoveries[self.operation, self.request] = self.line

    def hold_service(self) -> None:
        self._effect()
        self.own.is_held = True
        self.own.stop()

    hold_k3s = complete = _effect

    def start_service(self) -> None:
        self._effect()
        own = self.own
        if not own.data:
            _join(self.site, own, self.site.dial(own, self.options["--server"]))
        own.is_held = own.is_stopped = False
        advance(self.site, 1)
        if not own.leader:
            raise StartRefused(reason="the service did not become ready")

    def finish(self, _progress: Progress) -> None:
        self._effect()
        self.own.progress = None

    def resume(self, _progress: Progress) -> None:
        self.own.progress, self.own.is_held = None, False

    def read_peers(self) -> Sequence[Peer]:
        others = self.own.data.log.others(self.own.data.member_id)
        return [Peer(one.name, one.id, one.peer_urls, one.client_urls) for one in others]

    def observe(self, peers: Sequence[Peer]) -> Sequence[Observation]:
        wanted = [one for one in peers if one.name not in self.options.get("--ignore", "").split(",")]
        return product.observe_peers(self.site, self.own, wanted, self.options)

    def announcing(self, _announcement: Announcement):
        return nullcontext()

    def wait(self, condition: str, _advice: str = "") -> None:
        raise StartRefused(reason=f"gave up waiting for {condition}")

    def rejoin_command(self, url: str = "") -> str:
        return f"dqlite-py service rejoin --server {url or self.own.client_url}"

    def check(self, _progress: Progress) -> None:
        data = self.own.data
        if not data or (self.operation is Operation.RESET and not data.log.member(data.member_id)):
            raise StartRefused(reason="this is no member")

    def prepare(self, _progress: Progress) -> Announcement:
        return Announcement(self.operation)

    def commit(self, _progress: Progress) -> None:
        site, own, old = self.site, self.own, self.own.data
        refusal, lineage = product.decide_recovery(site, own, self.options, is_reset=self.operation is Operation.RESET)
        if refusal:
            raise StartRefused(reason=refusal)
        others = old.log.others(old.member_id)
        is_blind = own.switch == NO_LINK and others and "--ignore" not in self.options
        assert not is_blind, "rule 3: a machine without a network declared the others lost"
        self._effect()
        source = site.backups[int(self.request)] if self.request else old
        site.given_up |= old.log.writes - source.log.writes
        removed = () if self.request else (*old.log.removed, *(one.id for one in others))
        own.data = replace(
            old,
            cluster_id=next(site.ids),
            log=source.log.then(terms=1, members=(own.as_member(old.member_id),), removed=removed),
            parent_cluster_id=source.cluster_id,
            former=old.former | {old.cluster_id},
            lineage=lineage,
            dismissal=None,
            has_diverged=False,
            left_behind=old.left_behind.union(*(old.lookup_urls.get(one.id, one.peer_urls) for one in others)),
        )
