"""Parallel status queries to the servers of a cluster."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Final, TypeVar

from dqlite_py.cli.diagnosis import LOOK, SILENT, certificate_of
from dqlite_py.cli.endpoints import CallRefused, ClientTls, Target, parse_endpoints
from dqlite_py.cli.rpc import Conversation, Unanswered
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.status.findings import Answer, Sight, Silence, addresses

T = TypeVar("T")
R = TypeVar("R")

AT_ONCE: Final = 16
ROUNDS_MAX: Final = 3  # each round can discover members that the previous one did not list
ADVERTISE: Final = "restart it with --advertise-client-urls that clients reach"


def survey(targets: Sequence[Target], tls: ClientTls, *, everybody: bool) -> Sight:
    """Query the servers at ``targets`` and, if ``all_members``, the other members they list."""
    taken_s = time.monotonic()
    sight = _sight(taken_s, _at_once(_ask, [Conversation(one) for one in targets]))
    return _with_others(sight, tls) if everybody else sight


def again(sight: Sight, tls: ClientTls, *, everybody: bool) -> Sight:
    """Query the servers that responded again and, if ``all_members``, any new members too."""
    taken_s = time.monotonic()
    asked = _at_once(
        _ask_again,
        [
            (one, Conversation(one.target))
            for one in sight.answers
            if isinstance(one.target, Target)
        ],
    )
    sight = _sight(taken_s, [*asked, *sight.silences])
    return _with_others(sight, tls) if everybody else sight


def _with_others(sight: Sight, tls: ClientTls) -> Sight:
    """Extend the view by the members that the responses list, transitively."""
    for _ in range(ROUNDS_MAX):
        others = [
            (
                member,
                [Conversation(at) for url in member.clientURLs for at in parse_endpoints(url, tls)],
            )
            for member in sorted(sight.members, key=lambda one: str(one.name))
            if member.clientURLs and not sight.answer_of(member.ID) and not sight.silence_of(member)
        ]
        if not others:
            break
        asked = _at_once(_ask_member, others)
        sight = _sight(sight.taken_s, [*sight.answers, *sight.silences, *asked])
    return sight


def _sight(taken_s: float, asked: Iterable[Answer | Silence]) -> Sight:
    found = list(asked)
    answers = tuple(one for one in found if isinstance(one, Answer))
    listed = {address for one in answers for member in one.members for address in addresses(member)}
    silences = (one for one in found if isinstance(one, Silence))
    return Sight(taken_s, answers, tuple(_of_member(one, listed) for one in silences))


def _of_member(silence: Silence, listed: Collection[str]) -> Silence:
    """Remove the advice about a wrong port if the address is one that a member advertises."""
    is_hanging = silence.reason == SILENT and str(silence.target) in listed
    return replace(silence, remedy="") if is_hanging else silence


def _at_once(work: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Map ``work`` over ``items`` in threads, so that a hanging server delays no other."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        return list(pool.map(work, items))


def _ask(conversation: Conversation, known: Answer | None = None) -> Answer | Silence:
    target = conversation.target
    try:
        with conversation as server:
            status = server.ask(
                "/etcdserverpb.Maintenance/Status",
                rpc_pb2.StatusRequest(),
                rpc_pb2.StatusResponse,
            )
            members = _members(server)
            described = _described(server)
    except Unanswered as error:
        return Silence(target, error.said, "" if error.remedy == LOOK else error.remedy)
    except CallRefused as error:
        return Silence(target, error.message.removeprefix(f"{target}: "))
    shown = _shown(target) if known is None else known.certificate
    told = described or admin_pb2.DescribeResponse()
    return Answer(target, status, members, described is None, told, shown)


def _shown(target: Target) -> admin_pb2.DatedFile | None:
    found = certificate_of(target)
    if found is None:
        return None
    return admin_pb2.DatedFile(
        port="client",
        kind="server",
        name=found.name,
        begins_s=found.begins_s,
        ends_s=found.ends_s,
    )


def _ask_again(pair: tuple[Answer, Conversation]) -> Answer | Silence:
    return _ask(pair[1], pair[0])


def _ask_member(pair: tuple[rpc_pb2.Member, Sequence[Conversation]]) -> Answer | Silence:
    """Query a member at the first of its client URLs that responds."""
    member, conversations = pair
    for conversation in conversations:
        found = _ask(conversation)
        if isinstance(found, Answer):
            break
    if isinstance(found, Answer) and found.member_id != member.ID:
        reason = f"another member answers there, {found.member_id:x}"
        return Silence(found.target, reason, ADVERTISE)
    return found


def _described(server: Conversation) -> admin_pb2.DescribeResponse | None:
    """Return the response to Admin.Describe, or None if the server does not implement it."""
    try:
        return server.ask(
            "/dqlite.v1.Admin/Describe", admin_pb2.DescribeRequest(), admin_pb2.DescribeResponse
        )
    except Unanswered as error:
        return None if error.is_unknown else admin_pb2.DescribeResponse()


def _members(server: Conversation) -> tuple[rpc_pb2.Member, ...]:
    """Return a server's member list, or nothing if it refuses the request."""
    try:
        found = server.ask(
            "/etcdserverpb.Cluster/MemberList",
            rpc_pb2.MemberListRequest(linearizable=False),
            rpc_pb2.MemberListResponse,
        )
    except Unanswered:
        return ()
    return tuple(found.members)
