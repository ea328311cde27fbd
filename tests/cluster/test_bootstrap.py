"""The bootstrap protocol between servers without data, on virtual time."""

from __future__ import annotations

import asyncio
import logging
import random
import re
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

import pytest

from dqlite_py.cluster.bootstrap import (
    ADMISSION_REQUEST,
    DESCRIBE_REQUEST,
    BootstrapCandidate,
    BootstrapCredential,
    BootstrapRoster,
    ClusterBootstrap,
)
from dqlite_py.cluster.initial_state import ClusterOrigin
from dqlite_py.cluster.peer_probe import CERTIFICATE_PROBE_KEY, ProbeRejected, derive_probe_key, send_probe, serve_probe
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.replica.contract import Member
from dqlite_py.replica.peers.frames import read_frame_body
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.network import SimNetwork, SimStream

TOKEN = ClusterToken.parse("open-sesame")
LISTED = tuple((f"n{one}", (f"http://n{one}:2380",)) for one in (1, 2, 3))
ROSTER = BootstrapRoster(LISTED, "test")
FOUNDER, *OTHERS = sorted(ROSTER.member_ids, key=ROSTER.member_ids.__getitem__)


def candidate(name: str, disk_id: str = "", roster: BootstrapRoster = ROSTER) -> BootstrapCandidate:
    urls = dict(roster.servers)[name]
    clients = (f"http://{name}:2379",)
    return BootstrapCandidate(name, urls, clients, (disk_id or name).encode().ljust(16), roster.digest)


def origin(cluster_id: int, *marked: BootstrapCandidate) -> ClusterOrigin:
    members = tuple(
        Member(ROSTER.member_ids[name], name, urls, (f"http://{name}:2379",), False) for name, urls in ROSTER.servers
    )
    marks = {ROSTER.member_ids[one.name]: one.disk_id for one in marked}
    return ClusterOrigin(cluster_id, members, marks)


def member_reply(found: ClusterOrigin) -> list[Any]:
    ids = [one.id for one in found.members]
    return ["settled", found.cluster_id, ids[0], 5, ids, found.to_list(), ""]


class ScriptedNetwork:
    """A simulated network on which the test scripts some of the servers."""

    def __init__(self) -> None:
        self.network = SimNetwork(asyncio.get_running_loop(), 1)
        self.random = random.Random(1)

    async def script_server(self, name: str, answer: Callable[[str], Coroutine[Any, Any, Any]]) -> None:
        """Run a scripted server ``name``, which gets each probe's reply from a callback."""

        async def answered(_key: Any, request: list[Any]) -> list[Any]:
            found: list[Any] = await answer(request[0])
            return found

        async def accept(stream: SimStream) -> None:
            try:
                first = await read_frame_body(stream, 4096)
                await serve_probe(stream, first, [derive_probe_key(TOKEN)], self.random.randbytes, answered)
            except ConnectionError:
                return
            finally:
                stream.close()

        await self.network.node(name).listen([f"{name}:2380"], accept)

    def bootstrap(self, name: str, roster: BootstrapRoster = ROSTER, disk_id: str = "") -> ClusterBootstrap:
        own = candidate(name, disk_id, roster)
        node = self.network.node(name)
        return ClusterBootstrap(own, roster, BootstrapCredential(TOKEN), node, own.peer_urls, self.random.randbytes)

    async def probe(self, prober: str, name: str) -> list[Any]:
        request = [DESCRIBE_REQUEST, candidate(prober).to_list()]
        node = self.network.node(prober)
        return await send_probe(node, f"http://{name}:2380", derive_probe_key(TOKEN), request, random.randbytes)


async def reply_with(answer: Any) -> Any:
    return answer


def test_three_servers_start_with_the_same_state() -> None:
    async def main() -> None:
        site = ScriptedNetwork()
        runs = {name: asyncio.create_task(site.bootstrap(name).run()) for name in ROSTER.member_ids}
        founding = await runs[FOUNDER]
        assert founding.origin is not None
        assert len(founding.manifest.conf_state.voters) == 3
        # The founder has not stored its state yet.
        assert not any(runs[name].done() for name in OTHERS)
        await site.script_server(FOUNDER, lambda _wish: reply_with(member_reply(founding.origin)))
        for name in OTHERS:
            begun = await runs[name]
            assert begun.manifest == founding.manifest
            assert begun.identity.member_id == ROSTER.member_ids[name]

    run_virtual(main)


def test_a_reply_from_before_the_founder_lost_its_disk_is_discarded() -> None:
    """The reply is in flight when the founder returns with a new disk."""

    async def main() -> None:
        site, late = ScriptedNetwork(), asyncio.Event()
        own, third = candidate(OTHERS[0]), candidate(OTHERS[1])
        answers = iter((1, 2))

        async def founder(_wish: str) -> Any:
            cluster_id = next(answers, 2)
            if cluster_id == 1:
                await late.wait()
            return member_reply(origin(cluster_id, own, third))

        await site.script_server(FOUNDER, founder)
        await site.script_server(OTHERS[1], lambda _wish: reply_with(["newcomer", third.to_list()]))
        run = asyncio.create_task(site.bootstrap(OTHERS[0]).run())
        await asyncio.sleep(1.0)
        assert (await site.probe(FOUNDER, OTHERS[0]))[0] == "newcomer"
        late.set()
        assert (await run).identity.cluster_id == 2

    run_virtual(main)


def test_a_cluster_is_created_only_after_two_rounds_with_the_same_disk_ids() -> None:
    async def main() -> None:
        site = ScriptedNetwork()
        marks = iter("abcd")  # a new disk id in each of the first four replies

        async def restless(_wish: str) -> Any:
            return ["newcomer", candidate(OTHERS[0], next(marks, "e")).to_list()]

        await site.script_server(OTHERS[0], restless)
        await site.script_server(OTHERS[1], lambda _: reply_with(["newcomer", candidate(OTHERS[1]).to_list()]))
        founding = await site.bootstrap(FOUNDER).run()
        assert founding.origin is not None
        assert founding.origin.disk_ids[ROSTER.member_ids[OTHERS[0]]] == b"e".ljust(16)

    run_virtual(main)


def test_a_founding_member_that_lost_its_disk_must_request_admission() -> None:
    async def main() -> None:
        site, kinds = ScriptedNetwork(), []
        known = origin(7, *(candidate(name) for name in ROSTER.member_ids))

        async def member(kind: str) -> Any:
            kinds.append(kind)
            if kind == ADMISSION_REQUEST:
                return ["refused", "its data is not here", False]
            return [*member_reply(known)[:5], None, ""]

        for name in OTHERS:
            await site.script_server(name, member)
        with pytest.raises(StartRefused, match="n1"):
            await site.bootstrap(FOUNDER, disk_id="another disk").run()
        assert ADMISSION_REQUEST in kinds

    run_virtual(main)


def test_a_removed_founding_member_joins_as_a_new_member() -> None:
    async def main() -> None:
        site, own = ScriptedNetwork(), candidate(OTHERS[0])
        known = origin(7, own)

        async def stale(kind: str) -> Any:
            return member_reply(known) if kind == DESCRIBE_REQUEST else ["refused", "ask another", True]

        async def newest(kind: str) -> Any:
            if kind == ADMISSION_REQUEST:
                return ["entered", 7, 99, [], None, ""]
            ids = [ROSTER.member_ids[FOUNDER], ROSTER.member_ids[OTHERS[1]]]
            return ["settled", 7, ids[1], 50, ids, None, ""]

        await site.script_server(FOUNDER, stale)
        await site.script_server(OTHERS[1], newest)
        begun = await site.bootstrap(OTHERS[0]).run()
        assert begun.identity.member_id == 99
        assert not begun.manifest.conf_state.voters

    run_virtual(main)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (
            ["newcomer", candidate(OTHERS[0], roster=replace(ROSTER, may_create_cluster=False)).to_list()],
            "--initial-cluster-state",
        ),
        (["newcomer", candidate(OTHERS[1]).to_list()], f"named {OTHERS[1]}"),
        (["newcomer", candidate(OTHERS[0], FOUNDER).to_list()], "data directory"),
        (["newcomer", ["nonsense"]], "malformed"),
        (["later", 1], "unrecognized response"),
        (None, "Connection refused|refused the connection"),
    ],
    ids=["another list", "another server", "one disk twice", "nonsense", "unknown", "nobody"],
)
def test_the_reason_for_waiting_is_logged_once(caplog: pytest.LogCaptureFixture, answer: Any, expected: str) -> None:
    async def main() -> None:
        site = ScriptedNetwork()
        if answer is not None:
            await site.script_server(OTHERS[0], lambda _: reply_with(answer))
        await site.script_server(OTHERS[1], lambda _: reply_with(["newcomer", candidate(OTHERS[1]).to_list()]))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(60):
                await site.bootstrap(FOUNDER, disk_id=FOUNDER).run()

    with caplog.at_level(logging.WARNING):
        run_virtual(main)
    (record,) = [one for one in caplog.records if one.levelno == logging.WARNING]
    assert re.search(expected, record.reason)  # type: ignore[attr-defined]
    assert "\n" not in record.reason  # type: ignore[attr-defined]


def test_servers_that_hang_up_are_not_mistaken_for_servers_without_data(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def hang_up(stream: SimStream) -> None:
        await read_frame_body(stream, 4096)
        stream.close()

    async def main() -> None:
        site = ScriptedNetwork()
        for name in OTHERS:
            await site.network.node(name).listen([f"{name}:2380"], hang_up)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(60):
                await site.bootstrap(FOUNDER).run()

    with caplog.at_level(logging.WARNING):
        run_virtual(main)
    assert all(name in caplog.records[0].reason for name in OTHERS)  # type: ignore[attr-defined]


def test_initial_cluster_state_existing_never_creates_a_cluster(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        site, roster = ScriptedNetwork(), replace(ROSTER, may_create_cluster=False)
        runs = [asyncio.create_task(site.bootstrap(name, roster).run()) for name in ROSTER.member_ids]
        await asyncio.sleep(60)
        assert not any(run.done() for run in runs)
        for run in runs:
            run.cancel()
        await asyncio.wait(runs)

    with caplog.at_level(logging.WARNING):
        run_virtual(main)
    assert "--initial-cluster-state=existing" in caplog.records[0].reason


def test_probes_without_the_token_are_rejected() -> None:
    async def main() -> None:
        site, request_kinds = ScriptedNetwork(), []
        await site.script_server("n1", lambda kind: reply_with(request_kinds.append(kind)))
        node, url = site.network.node("n2"), "http://n1:2380"
        request = [DESCRIBE_REQUEST, candidate("n2").to_list()]
        for key, expected in (
            (derive_probe_key(ClusterToken.parse("another")), "--token"),
            (CERTIFICATE_PROBE_KEY, "--token"),
        ):
            with pytest.raises(ProbeRejected, match=expected):
                await send_probe(node, url, key, request, random.randbytes)
        pretended = replace(derive_probe_key(ClusterToken.parse("another")), token_id=TOKEN.id)
        with pytest.raises(ProbeRejected, match="token"):
            await send_probe(node, url, pretended, request, random.randbytes)
        assert request_kinds == []

    run_virtual(main)
