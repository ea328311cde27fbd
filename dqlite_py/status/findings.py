"""Diagnosis of a cluster from its servers' status reports. Each finding is one line with a remedy.

The diagnosis does not depend on how the reports were collected: ``dqlite-py status`` queries the
client ports, and the status page uses the peer connections.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from dqlite_py.config.endpoint import Endpoint
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.records import dataclass
from dqlite_py.status.backups import backup_findings
from dqlite_py.status.disks import disk_finding, is_low, known_disks, refuses_keys
from dqlite_py.status.wording import (
    NO_CONNECTION,
    NO_SUCH_HOST,
    NOBODY_LISTENS,
    UNREACHED,
    date_of,
)
from dqlite_py.system.escaping import printable


@dataclass(frozen=True, slots=True)
class Answer:
    """One server's responses to the Status, MemberList and Describe calls."""

    target: Any  # where it was queried; displayed with ``str()``
    status: rpc_pb2.StatusResponse
    members: tuple[rpc_pb2.Member, ...]  # empty for a learner, or without permission
    is_earlier: bool  # etcd and earlier releases have no Describe call
    described: admin_pb2.DescribeResponse  # empty if the caller may not see it
    certificate: admin_pb2.DatedFile | None  # the certificate that it presents to clients

    @property
    def member_id(self) -> int:
        """The reporting server's member id."""
        return self.status.header.member_id

    @property
    def leads(self) -> bool:
        """Whether the server considers itself the leader."""
        return self.status.leader == self.member_id

    @property
    def version(self) -> str:
        """The dqlite-py version that the server runs; empty if it does not report one."""
        return self.described.version

    @property
    def last_log_index(self) -> int | None:
        """The index of the server's last log entry, committed or not; None if not reported."""
        return self.described.last_log_index if self.described.HasField("last_log_index") else None


@dataclass(frozen=True, slots=True)
class Silence:
    """A server whose status could not be obtained, with the reason and possibly a remedy."""

    target: Any
    reason: str
    remedy: str = ""

    @property
    def may_be_lost(self) -> bool:
        """Whether nothing accepted a connection. A TLS error or a hang means a running process."""
        return self.reason.startswith((NOBODY_LISTENS, NO_CONNECTION, NO_SUCH_HOST))


@dataclass(frozen=True, slots=True)
class Sight:
    """The reports of the queried servers at one moment, and the servers that did not respond."""

    taken_s: float  # monotonic
    answers: tuple[Answer, ...]
    silences: tuple[Silence, ...]

    @property
    def members(self) -> tuple[rpc_pb2.Member, ...]:
        """The member list of the server with the highest term and applied index."""
        knowing = [one for one in self.answers if one.members]
        newest = max(
            knowing,
            key=lambda one: (one.status.raftTerm, one.status.raftAppliedIndex),
            default=None,
        )
        return () if newest is None else newest.members

    @property
    def disks(self) -> dict[int, admin_pb2.DiskSpace]:
        """The disk space of each member for which it was reported, by member id."""
        return known_disks((each.member_id, each.described) for each in self.answers)

    def name_of(self, answer: Answer) -> str:
        """Return a server's name from its own or the newest member list; empty if unknown."""
        known = (*answer.members, *self.members)
        return next((one.name for one in known if answer.member_id == one.ID), "")

    def answer_of(self, member_id: int) -> Answer | None:
        """Return a member's report, or None if the member was not queried or did not respond."""
        return next((one for one in self.answers if one.member_id == member_id), None)

    def seen(self, member_id: int) -> list[admin_pb2.SeenMember]:
        """Return what each responding server reports about its peer ``member_id``."""
        return [
            seen for one in self.answers for seen in one.described.others if seen.id == member_id
        ]

    def is_connected(self, member_id: int) -> bool:
        """Return whether any responding server has a peer connection to a member."""
        return any(one.connected for one in self.seen(member_id))

    def stays_learner(self, member_id: int) -> bool:
        """Return whether a member is a learner on purpose, which is not promoted automatically."""
        return any(member_id in one.described.standing_learners for one in self.answers)

    def silence_of(self, member: rpc_pb2.Member) -> Silence | None:
        """Return why a member did not respond, or None if it responded or was not queried."""
        places = addresses(member)
        return next((one for one in self.silences if str(one.target) in places), None)


def addresses(member: rpc_pb2.Member) -> list[str]:
    """Return a member's client URLs as addresses, in the format of a displayed target."""
    return [Endpoint.parse("client-urls", url).address for url in member.clientURLs]


# --- findings -------------------------------------------------------------------------------------
DAY_S: Final = 86_400
ENDS_SOON_S: Final = 30 * DAY_S
SHORT_LIFE_S: Final = 14 * DAY_S  # shorter lifetimes imply automatic renewal
FLAGS: Final = {
    ("client", "server"): "--cert-file",
    ("client", "authority"): "--trusted-ca-file",
    ("client", "revocations"): "--client-crl-file",
    ("client", "client"): "--client-cert-file",
    ("peer", "server"): "--peer-cert-file",
    ("peer", "authority"): "--peer-trusted-ca-file",
    ("peer", "revocations"): "--peer-crl-file",
    ("peer", "client"): "--peer-client-cert-file",
}
ALARM: Final = re.compile(r"(?:memberID:(\d+) )?alarm:(\w+)")  # as in etcd's Status
NO_LEADER: Final = "etcdserver: no leader"


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem of the cluster, as a line of text that ends with the remedy."""

    text: str
    passing: bool = False  # it may resolve itself, like an election, a join or lag
    elsewhere: bool = False  # the queried servers and their cluster still work


def findings(before: Sight, now: Sight, now_s: float) -> list[Finding]:
    """Return the problems in the view ``now``, at Unix time ``now_s``.

    ``before`` is an earlier view, which shows whether lagging members are catching up.
    """
    found = [_silent(now, one) for one in now.silences]
    clusters = cluster_ids(now)
    if len(clusters) > 1:
        found.append(_apart(now, clusters))
    for cluster_id in clusters:
        found += _of_cluster(_within(before, cluster_id), _within(now, cluster_id), now_s)
    found += _versions(now)
    found += _certificates(now, now_s)
    found += map(Finding, backup_findings((_label(now, one), one.described) for one in now.answers))
    return found


def cluster_ids(sight: Sight) -> list[int]:
    """Return the distinct cluster ids of the responding servers, sorted."""
    return sorted({one.status.header.cluster_id for one in sight.answers})


def name_of(sight: Sight, member_id: int) -> str:
    """Return a member's printable name, or its hexadecimal id if the name is not known."""
    named = (one.name for one in sight.members if member_id == one.ID)
    return printable(next(named, "")) or f"{member_id:x}"


def sqlite_versions(sight: Sight) -> dict[str, list[str]]:
    """Return the names of the members by the SQLite version that they run, where that is known."""
    found: dict[str, list[str]] = {}
    for member in sight.members:
        answer = sight.answer_of(member.ID)
        told = [seen.sqlite for seen in sight.seen(member.ID) if seen.sqlite]
        version = answer.described.sqlite if answer is not None else next(iter(told), "")
        if version:
            found.setdefault(version, []).append(name_of(sight, member.ID))
    return found


def committed(sight: Sight) -> int:
    """Return the highest commit index that any server reports."""
    return max((one.status.raftIndex for one in sight.answers), default=0)


def _of_cluster(before: Sight, now: Sight, now_s: float) -> Iterator[Finding]:
    """Yield the findings about a set of servers that share one cluster id."""
    camps: dict[int, Answer] = {}  # by leader id: its own report, else a follower's
    for one in sorted(now.answers, key=lambda one: one.leads):
        if one.status.leader:
            camps[one.status.leader] = one
    if len(camps) > 1:
        yield _two_leaders(now, sorted(camps.values(), key=lambda one: one.status.raftTerm))
        return  # lag is meaningless if the logs may have diverged
    yield from _leadership(now, now_s)
    yield from _unlisted(now)
    yield from _not_started(now)
    yield from _unconnected(now)
    yield from _far_apart(now)
    yield from _behind(before, now)
    yield from _low_disks(now)
    yield from _alarms(now)


def _silent(now: Sight, silence: Silence) -> Finding:
    address, reason, remedy = str(silence.target), silence.reason, silence.remedy
    passing = False
    member = next((one for one in now.members if address in addresses(one)), None)
    if member is None:
        return Finding(f"{address}: {reason}: {remedy}" if remedy else f"{address}: {reason}")
    if reason == NOBODY_LISTENS and now.is_connected(member.ID):
        reason = "nothing listens there, but other members are in contact with it"
        remedy = "restart it with --advertise-client-urls that clients reach, unless it is starting"
        passing = True  # it may have just stopped, and its peers have not noticed yet
    elif not remedy and now.is_connected(member.ID):
        remedy = "see its log; other members are still connected to it"
    elif reason == NOBODY_LISTENS or not remedy:
        first_step = "start it" if reason in {NOBODY_LISTENS, UNREACHED} else "see its log"
        remedy = _or_remove(first_step, now, member)
    return Finding(f"{name_of(now, member.ID)} ({address}): {reason}: {remedy}", passing)


def _or_remove(first_step: str, now: Sight, member: rpc_pb2.Member, afterwards: str = "") -> str:
    """Return a remedy for a missing member, which offers its removal only if that can commit."""
    leaders = {one.status.leader for one in now.answers}
    if any(one.isWitness and one.ID in leaders for one in now.members):
        return f"{first_step}; members cannot be removed while the witness is the leader"
    if not _has_quorum(now):
        return f"{first_step}; members cannot be removed without a leader and a quorum"
    return f"{first_step}, or, if it is lost, `dqlite-py member remove {member.ID:x}`{afterwards}"


def _has_quorum(now: Sight) -> bool:
    """Return whether a leader and a majority of the voters are available.

    A known leader is not enough: servers keep naming one for an election timeout after it, or its
    quorum, is gone.
    """
    voters = [one for one in now.members if not one.isLearner]
    available = {one.ID for one in voters if _is_available(now, one)}
    has_leader = any(one.status.leader in available for one in now.answers)
    return has_leader and len(available) >= quorum_of(voters)


def _is_available(now: Sight, member: rpc_pb2.Member) -> bool:
    """Return whether a member responded or, if it was not queried, nothing shows it to be down."""
    if _asked(now, member):
        return now.answer_of(member.ID) is not None
    if now.seen(member.ID):
        return now.is_connected(member.ID)
    return bool(member.clientURLs or member.isWitness)


def _apart(now: Sight, clusters: Sequence[int]) -> Finding:
    parts = "; ".join(
        f"{_places(now, _within(now, cluster_id).answers)} of {cluster_id:x}"
        for cluster_id in clusters
    )
    return Finding(
        f"these servers are of {len(clusters)} different clusters: {parts}; check --endpoints. "
        "If a server founded its own cluster by mistake, stop it, move its data directory aside "
        "and start it with --server URL --token TOKEN"
    )


def _two_leaders(now: Sight, camps: Sequence[Answer]) -> Finding:
    """Return the finding for servers that name different leaders.

    Either one leader is stale, or two clusters have the same id.

    ``by_leader`` has one report for each leader, ordered by term.
    """
    names = _places(now, camps)
    lists = {frozenset(member.ID for member in one.members) for one in camps if one.members}
    terms = {one.status.raftTerm for one in camps}
    if len(lists) > 1 or len(terms) < len(camps):
        return Finding(
            f"two histories under one cluster id: {names} have leaders and members of their own; "
            "save a snapshot of each, keep the one that has your data, move the data directories "
            "of the rest aside and join them anew",
            passing=True,
        )
    return Finding(
        f"two leaders: {names} have different ones; {_label(now, camps[0])} does not hear the "
        "others: let members reach each other at their peer URLs",
        passing=True,
    )


def _leadership(now: Sight, now_s: float) -> Iterator[Finding]:
    """Yield a finding if the leader is missing, unknown to some servers, or lacks a quorum."""
    known = next((one.status.leader for one in now.answers if one.status.leader), 0)
    lost = [one for one in now.answers if not one.status.leader and not one.leads]
    voters = [one for one in now.members if not one.isLearner]
    silent = [one for one in voters if now.silence_of(one)]
    if lost and not known:
        reason = _why_none(now, voters, now_s)
        yield Finding(f"no leader, so nothing can be written: {reason}", passing=True)
    elif lost:
        yield Finding(
            f"{_joined(_label(now, one) for one in lost)}: no leader is heard of there, though "
            f"{name_of(now, known)} leads: let members reach each other at their peer URLs",
            passing=True,
        )
    elif silent and (
        len(voters) - len(silent) < quorum_of(voters) or known in {one.ID for one in silent}
    ):
        # Members notice within an election timeout that a leader or a quorum is gone.
        yield Finding(
            f"{name_of(now, known)} leads, though clients reach {len(voters) - len(silent)} of "
            f"{len(voters)} voters only: see the logs of the others",
            passing=True,
        )


def quorum_of(voters: Sequence[rpc_pb2.Member]) -> int:
    """Return the number of ``voters`` that form a majority."""
    return len(voters) // 2 + 1


def _why_none(now: Sight, voters: Sequence[rpc_pb2.Member], now_s: float) -> str:
    """Return why there is no leader, and what to do."""
    if not voters:
        return "`dqlite-py status --cluster` asks all members"
    needed, every = quorum_of(voters), len(voters)
    # A witness serves no clients, so only the servers' connections show whether it runs.
    missing = [
        one
        for one in voters
        if not (now.answer_of(one.ID) or (one.isWitness and now.is_connected(one.ID)))
    ]
    answering = every - len(missing)
    if answering >= needed:
        return (
            f"though {answering} of {every} voters answer: let members reach each other at their "
            "peer URLs, and see their logs"
        )
    if any(one.clientURLs and not now.silence_of(one) for one in missing):
        return f"{needed} of {every} voters are needed; --cluster says which do not answer"
    remedy = _regain_quorum(now, missing, now_s)
    return f"{answering} of {every} voters answer and {needed} are needed: {remedy}"


def _regain_quorum(now: Sight, missing: Sequence[rpc_pb2.Member], now_s: float) -> str:
    """Return how to regain a quorum. A reset is offered only if the missing voters may be lost."""
    files = (file for one in now.answers for file in one.described.files)
    if any(file.port == "peer" and file.ends_s < now_s for file in files):
        return "renew the expired peer certificate, which keeps the members from connecting"
    for member in missing:
        silence = now.silence_of(member)
        if now.is_connected(member.ID) or not (silence is None or silence.may_be_lost):
            return (
                "start more, or, if they are running, check their logs for connection and "
                "certificate errors"
            )
    if len(now.answers) == 1 or all(one.last_log_index is not None for one in now.answers):
        best = max(now.answers, key=lambda one: one.last_log_index or 0)
        survivor = _label(now, best) + (", which has the longest log," if now.answers[1:] else "")
    else:
        survivor = "the survivor with the highest committed index"
    return (
        f"start more; if so many are gone for good, stop {survivor} and start it once with "
        "--cluster-reset, which makes a cluster of it alone"
    )


def _unlisted(now: Sight) -> Iterator[Finding]:
    """Yield a finding for each responding server that is no longer in the member list."""
    listed = {one.ID for one in now.members}
    for one in now.answers:
        if listed and one.member_id not in listed:
            yield Finding(
                f"{one.target}: the others do not list it as a member: stop it, and to have it "
                "back move its data directory aside and join it anew",
                passing=True,
            )


def _not_started(now: Sight) -> Iterator[Finding]:
    """Yield findings for members that never started, and for learners that were not queried."""
    for one in now.members:
        name = name_of(now, one.ID)
        if not (one.clientURLs or one.isWitness) and now.answer_of(one.ID) is None:
            yield Finding(
                f"{name} ({_joined(one.peerURLs)}) is a member and has never started: "
                + _or_remove("start it", now, one),
                passing=True,
                elsewhere=True,
            )
        elif one.isLearner and not now.stays_learner(one.ID) and not _asked(now, one):
            yield Finding(
                f"{name} is a learner and not yet a voter: --cluster says how far it is",
                passing=True,
                elsewhere=True,
            )


def _asked(now: Sight, member: rpc_pb2.Member) -> bool:
    return bool(now.answer_of(member.ID) or now.silence_of(member))


def _behind(before: Sight, now: Sight) -> Iterator[Finding]:
    """Yield findings for lagging servers, and for learners that are ready for promotion.

    A server lags if it has not applied what was already committed in ``before``.
    """
    goal, newest = committed(before), committed(now)
    for one in now.answers:
        name, missing = _label(now, one), newest - one.status.raftAppliedIndex
        if one.status.raftAppliedIndex < goal:
            kind = "a learner, " if one.status.isLearner else ""
            yield Finding(
                f"{name} is {kind}{missing} entries behind: {_pace(before, now, one)}", passing=True
            )
        elif one.status.isLearner and not now.stays_learner(one.member_id):
            yield Finding(
                f"{name} is a learner and has caught up: `dqlite-py member promote "
                f"{one.member_id:x}` makes it a voter, unless it is about to become one by itself",
                passing=True,
            )


def _pace(before: Sight, now: Sight, one: Answer) -> str:
    """Return an estimate, as text, of when a lagging member will have caught up."""
    earlier = before.answer_of(one.member_id)
    passed_s = now.taken_s - before.taken_s
    gained = 0
    missing = committed(now) - one.status.raftAppliedIndex
    if earlier is not None:
        gained = committed(before) - earlier.status.raftAppliedIndex - missing
    if gained <= 0 or passed_s <= 0:
        return "it does not catch up; its log says what it waits for"
    return f"it catches up in about {_duration(missing / gained * passed_s)}"


def _duration(seconds: float) -> str:
    minutes = round(seconds / 60)
    return f"{max(round(seconds), 1)} s" if seconds < 100 else f"{minutes} min"


def _low_disks(now: Sight) -> Iterator[Finding]:
    learners = {member.ID for member in now.members if member.isLearner}
    for member_id, disk in now.disks.items():
        if is_low(disk):
            name = name_of(now, member_id)
            yield Finding(disk_finding(name, disk, is_learner=member_id in learners))


def _alarms(now: Sight) -> Iterator[Finding]:
    """Yield each alarm once, and any other errors in the servers' Status responses.

    The alarm of a full disk is left to the finding about that disk, because it needs no disarming.
    """
    full = {member_id for member_id, disk in now.disks.items() if refuses_keys(disk)}
    said = dict.fromkeys(line for one in now.answers for line in one.status.errors)
    alarms: dict[str, list[str]] = {}
    for line in said:
        alarm = ALARM.match(line)
        if alarm is None:
            if line != NO_LEADER:
                yield Finding(printable(line))
            continue
        member_id = int(alarm[1] or 0)
        if alarm[2] != "NOSPACE" or member_id not in full:
            alarms.setdefault(alarm[2], []).append(name_of(now, member_id))
    revision = max(one.status.header.revision for one in now.answers)
    for kind, members in alarms.items():
        yield Finding(f"alarm {kind} of {_joined(members)}: {_way_out(kind, revision)}")


def _way_out(kind: str, revision: int) -> str:
    if kind == "NOSPACE":
        return (
            "the database is full, so nothing can be put: delete what is not needed, then "
            f"`etcdctl compaction --physical {revision}`, `etcdctl defrag --cluster`, "
            "`etcdctl alarm disarm`"
        )
    if kind == "CORRUPT":
        return (
            "members hold different data, so nothing can be written: `etcdctl endpoint hashkv "
            "--cluster` shows which one differs; while the others have a quorum, remove it and "
            "join it anew with an empty data directory, then `etcdctl alarm disarm`"
        )
    return "`etcdctl alarm disarm` ends it"


def _unconnected(now: Sight) -> Iterator[Finding]:
    """Yield a finding for each unqueried member that no queried server is connected to."""
    for member in now.members:
        seen = now.seen(member.ID)
        unheard = now.answer_of(member.ID) is None and now.silence_of(member) is None
        has_run = member.clientURLs or member.isWitness
        if not (unheard and has_run and seen) or any(one.connected for one in seen):
            continue
        if member.isWitness:
            yield Finding(
                f"{name_of(now, member.ID)} ({_joined(member.peerURLs)}), the witness, is gone: no "
                "server may be lost until it is back: "
                + _or_remove("start it", now, member, " and let another witness join"),
                passing=True,
                elsewhere=True,
            )
        else:
            yield Finding(
                f"{name_of(now, member.ID)} ({_joined(member.peerURLs)}) can not be reached by "
                f"{_joined(_label(now, one) for one in now.answers)}: "
                + _or_remove("start it", now, member),
                passing=True,
                elsewhere=True,
            )


def _far_apart(now: Sight) -> Iterator[Finding]:
    """Yield a finding if the RTT between members is too high for their election timeout."""
    wanted_ms = {
        member.ID: max((one.election_timeout_wanted_ms for one in now.seen(member.ID)), default=0)
        for member in now.members
    }
    farthest = max(wanted_ms, key=wanted_ms.__getitem__, default=0)
    if wanted_ms and wanted_ms[farthest]:
        yield Finding(
            f"{name_of(now, farthest)} is too far from other members for their election timeout: "
            f"start all members with --election-timeout={wanted_ms[farthest]}"
        )


def _versions(now: Sight) -> Iterator[Finding]:
    """Yield a finding if the members run different dqlite-py versions."""
    told: dict[str, list[str]] = {}
    for one in now.answers:
        version = one.version or ("an earlier one" if one.is_earlier else "")
        if version:
            told.setdefault(version, []).append(_label(now, one))
    for member in now.members:
        versions = [one.version for one in now.seen(member.ID) if one.version]
        if versions and now.answer_of(member.ID) is None:
            told.setdefault(versions[0], []).append(name_of(now, member.ID))
    if len(told) > 1:
        parts = "; ".join(f"{version} on {_joined(names)}" for version, names in told.items())
        yield Finding(
            f"members run different versions: {parts}; finish the upgrade", elsewhere=True
        )


def _certificates(now: Sight, now_s: float) -> Iterator[Finding]:
    """Yield a finding for each certificate that needs renewal.

    If a server does not list its certificates, the one that it presents to clients is checked.
    """
    for one in now.answers:
        shown = [] if one.certificate is None else [one.certificate]
        for file in one.described.files or shown:
            if not needs_renewal(file, now_s):
                continue
            days = int((file.ends_s - now_s) // DAY_S)
            when = f"ends in {days} days" if days >= 0 else "has ended"
            what = "list of revoked certificates" if file.kind == "revocations" else "certificate"
            flag = FLAGS.get((file.port, file.kind), "")
            yield Finding(
                f"{_label(now, one)}: the {what} {printable(file.name)} {when}, on "
                f"{date_of(file.ends_s)}: replace the file of {flag}, without a restart"
            )


def needs_renewal(file: admin_pb2.DatedFile, now_s: float) -> bool:
    """Return whether a certificate or revocation list is due for renewal.

    A certificate is due within 30 days of its expiry. A short-lived one is due only in the last
    third of its lifetime, because it would otherwise always be due. Revocation lists are replaced
    frequently, so they are due only once expired.
    """
    if file.kind == "revocations":
        return file.ends_s < now_s
    life_s = file.ends_s - file.begins_s
    return file.ends_s - now_s <= (ENDS_SOON_S if life_s > SHORT_LIFE_S else life_s / 3)


def _within(sight: Sight, cluster_id: int) -> Sight:
    answers = tuple(one for one in sight.answers if one.status.header.cluster_id == cluster_id)
    return Sight(sight.taken_s, answers, sight.silences)


def _label(sight: Sight, answer: Answer) -> str:
    """Return a server's name for messages, or its address if the name is unknown."""
    return printable(sight.name_of(answer)) or str(answer.target)


def _places(sight: Sight, answers: Iterable[Answer]) -> str:
    """Return servers as "name at address", for cases in which their names may be equal."""
    return _joined(f"{printable(sight.name_of(one)) or 'one'} at {one.target}" for one in answers)


def _joined(names: Iterable[str]) -> str:
    return ", ".join(names)
