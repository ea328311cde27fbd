"""The feed's clients on real servers: lagging members, resumption, interrupts, EventSource."""

from __future__ import annotations

import asyncio
import base64
import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import count, islice
from types import FrameType
from typing import Any
from urllib.error import HTTPError

import pytest

import dqlite_py
from dqlite_py.client import feed as driver_feed
from dqlite_py.client import grpc_transport
from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, eventually
from harness.products import Dqlite, Options
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.sql.service.changes.http_feed import lines

pytestmark = pytest.mark.process

NAMES = count()
EVENT_SOURCE = {"accept": "text/event-stream"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    options = Options(extra=("--bcrypt-cost=4",))
    with Cluster(Dqlite(), 3, options=options, proxied=True) as started:
        yield started.start()


@contextmanager
def new_database(*endpoints: str) -> Iterator[tuple[str, dqlite_py.Connection]]:
    """Yield the name of a database with a change log and two tables, and a connection to it."""
    name = f"app{next(NAMES)}"
    url = f"dqlite://{','.join(endpoints)}/{name}?create=true"
    with closing(dqlite_py.connect(url, autocommit=True)) as connection:
        connection.execute("PRAGMA change_log=ON")
        connection.executescript("CREATE TABLE t(id INTEGER PRIMARY KEY, x); CREATE TABLE u(x)")
        yield name, connection


def position_before_the_end(connection: dqlite_py.Connection) -> str:
    """Commit three transactions. Return a position after the first one's row, before its end."""
    with connection.changes("t") as feed:
        connection.execute("BEGIN")
        connection.execute("INSERT INTO t VALUES (1, zeroblob(100000))")
        connection.execute("COMMIT")
        for key in (2, 3):
            connection.execute("INSERT INTO t VALUES (?, 0)", (key,))
        part = next(feed)
    assert part.more
    return part.position


def ids(transactions: Any) -> list[tuple[list[int], bool]]:
    return [([row["new"]["id"] for row in part.changes], part.more) for part in transactions]


@pytest.mark.parametrize("tables", [(), ("t",)])
def test_every_client_receives_the_end_of_a_resumed_transaction(cluster: Cluster, tables: tuple[str, ...]) -> None:
    async def resume(url: str, since: str) -> Any:
        async with dqlite_py.aconnect(url) as connection, await connection.changes(*tables, since=since) as feed:
            return [await anext(feed), await anext(feed)]

    endpoint, expected = cluster.endpoints[1], [([], False), ([2], False)]
    with new_database(*cluster.endpoints) as (name, connection):
        since = position_before_the_end(connection)
        with connection.changes(*tables, since=since) as feed:
            assert ids(islice(feed, 2)) == expected
    assert ids(asyncio.run(resume(f"dqlite://{endpoint}/{name}", since))) == expected
    query = f"database={name}&table={''.join(tables)}"
    with closing(lines(endpoint, f"{query}&since={since}")) as response:
        end = json.loads(next(response))
    assert end == {"position": end["position"], "changes": []}
    with closing(lines(endpoint, query, **EVENT_SOURCE, **{"last-event-id": since})) as response:
        assert next(response) == f"id: {end['position']}"
        assert json.loads(next(response).removeprefix("data: ")) == end


@contextmanager
def interrupt_at(line_number: int, file: str) -> Iterator[None]:
    """Raise KeyboardInterrupt before the n-th line that runs in ``file``."""
    executed = count()

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        if frame.f_code.co_filename != file:
            return None
        if event == "line" and next(executed) == line_number:
            raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


@pytest.mark.parametrize("reconnects", [False, True])
def test_an_interrupt_at_any_line_neither_skips_nor_repeats(cluster: Cluster, reconnects: bool) -> None:
    module = driver_feed.__file__
    with new_database(cluster.endpoints[0]) as (_, connection), connection.changes() as feed:
        connection.execute("INSERT INTO t VALUES (0, 0)")
        for line_number in range(200):
            # One row ahead, so that a skipped row fails the test instead of blocking it.
            connection.execute("INSERT INTO t VALUES (?, 0)", (line_number + 1,))
            if reconnects:
                with pytest.raises(KeyboardInterrupt), interrupt_at(0, grpc_transport.__file__):
                    next(feed)
            received = None
            with suppress(KeyboardInterrupt), interrupt_at(line_number, module):
                received = next(feed)
            assert ids([received or next(feed)]) == [([line_number], False)]
            if received is not None:
                break
        assert 10 < line_number < 199


@pytest.mark.long
def test_a_feed_leaves_a_server_that_hangs(cluster: Cluster) -> None:
    hung = cluster.members[0]
    cluster.move_leader_to(cluster.members[1])
    with new_database(*cluster.endpoints[1:]) as (name, writer):
        url = f"dqlite://{','.join(cluster.endpoints)}/{name}"
        with closing(dqlite_py.connect(url)) as reader, reader.changes() as feed:
            hung.pause()
            try:
                writer.execute("INSERT INTO t VALUES (1, 0)")
                assert ids([next(feed)]) == [([1], False)]
            finally:
                hung.resume()


@pytest.mark.long
def test_a_learner_serves_a_feed_until_it_is_removed() -> None:
    with Cluster(size=2) as cluster:
        voter, learner = cluster.members
        voter.start()
        with new_database(voter.address.client) as (name, connection):
            query = f"database={name}&since={position_before_the_end(connection)}"
        peer_url = f"http://127.0.0.1:{learner.address.peer_port}"
        addition = rpc.MemberAddRequest(peerURLs=[peer_url], isLearner=True)
        member_id = voter.client.call(addition).member.ID
        learner.start(wait=False)
        assert eventually(learner.client.status, "the learner serves", 30.0).isLearner
        eventually(lambda: first_line(learner.address.client, query, {}), "it has caught up")
        with closing(lines(learner.address.client, query)) as feed:
            assert [len(json.loads(line)["changes"]) for line in islice(feed, 2)] == [0, 1]
            voter.client.call(rpc.MemberRemoveRequest(ID=member_id))
            *_, last_line = feed
            assert json.loads(last_line)["retryable"] is True


def test_http_clients_of_an_isolated_member_must_retry_until_it_has_caught_up(cluster: Cluster) -> None:
    """The last test of this module, because it enables authentication."""
    leader = cluster.wait_leader()
    lagging = next(member for member in cluster.members if member is not leader)
    at_leader, at_lagging = (cluster.endpoints[cluster.members.index(m)] for m in (leader, lagging))
    login = {"authorization": f"Basic {base64.b64encode(b'root:secret').decode()}"}
    with (
        new_database(at_leader) as (name, _),
        closing(lines(at_lagging, f"database={name}")) as open_feed,
        ThreadPoolExecutor(1) as thread,
    ):
        next(open_feed)
        cluster.isolate(lagging)
        with new_database(at_leader) as (name, connection), connection.changes() as feed:
            query = f"database={name}&since={feed.position}"
        with UserClient(at_leader) as users:
            enable_auth_with_users(users)
        assert json.loads(next(open_feed))["retryable"] is True
        with pytest.raises(HTTPError, match="503") as refused:
            next(lines(at_lagging, query, **login))
        refused.value.close()
        event, data, _ = lines(at_lagging, query, **EVENT_SOURCE, **login)
        assert event == "event: end"
        assert json.loads(data.removeprefix("data: "))["retryable"] is True
        # One of these requests is waiting when the member learns of the database and the user.
        retrying = thread.submit(eventually, lambda: first_line(at_lagging, query, login), "a feed")
        cluster.heal()
        assert json.loads(retrying.result()) == {"position": feed.position}


def first_line(endpoint: str, query: str, headers: dict[str, str]) -> str:
    """Return the first line of a feed, or nothing after status 503."""
    try:
        with closing(lines(endpoint, query, **headers)) as response:
            return next(response)
    except HTTPError as error:
        with error:
            if error.code != 503:
                raise
        return ""
