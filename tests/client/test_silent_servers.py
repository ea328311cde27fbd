"""The driver leaves a server that ignores pings, and its pings never make a healthy server disconnect it."""

from __future__ import annotations

import random
from contextlib import closing

import pytest

import dqlite_py
from dqlite_py.lib.http.grpc.client import GrpcClientConnection
from dqlite_py.lib.http.h2 import frames
from dqlite_py.lib.http.h2.hpack import HeaderEncoder
from dqlite_py.lib.http.h2.settings import PingPolicy
from harness.processes import Cluster


def after_request(size_bytes: int) -> GrpcClientConnection:
    exchange = GrpcClientConnection("server", secure=False)
    exchange.feed(frames.encode_settings([]))
    exchange.start_call("/call", ())
    exchange.send(bytes(size_bytes), last=False)
    return exchange


def test_only_a_small_request_permits_an_early_ping() -> None:
    assert after_request(100).may_ping_early
    assert not after_request(50_000).may_ping_early


@pytest.mark.parametrize("seed", range(3))
def test_early_pings_break_no_rule_of_the_server(seed: int) -> None:
    """The policy raises at the first ping that comes too early."""
    rng, exchange, policy = random.Random(seed), after_request(1), PingPolicy(5.0, 5.0, max_strikes=0)
    stream_id, pings = 1, 0
    for _ in range(500):
        if exchange.may_ping_early:
            exchange.ping()
            policy.on_ping(0.0, streams=True)
            pings += 1
        if rng.random() < 0.3:
            block = HeaderEncoder().encode([(b":status", b"200")])
            exchange.feed(frames.encode_frame(frames.HEADERS, frames.END_HEADERS, stream_id, block))
            policy.has_sent_data = True
        if rng.random() < 0.3:
            exchange.cancel()
            exchange.start_call("/call", ())
            stream_id += 2
        exchange.send(b"request", last=False)
    assert pings > 100


@pytest.mark.process
@pytest.mark.parametrize("rest", [("INSERT INTO t VALUES (2)", "COMMIT"), ("COMMIT", "INSERT INTO t VALUES (2)")])
def test_a_transaction_continues_on_another_server_after_the_leader_freezes(rest: tuple[str, str]) -> None:
    with Cluster(size=3) as cluster:
        leader = cluster.start().wait_leader()
        addresses = [one.address.client for one in sorted(cluster.members, key=lambda one: one is not leader)]
        with closing(dqlite_py.connect(f"dqlite://{','.join(addresses)}/shop?create=true", autocommit=True)) as db:
            for sql in ("CREATE TABLE t (a)", "BEGIN IMMEDIATE", "INSERT INTO t VALUES (1)"):
                db.execute(sql)
            leader.pause()
            for sql in rest:
                db.execute(sql)
            assert db.execute("SELECT a FROM t ORDER BY a").fetchall() == [(1,), (2,)]
        leader.resume()
