"""Forwarded requests with deadlines, between members of this version and of the previous release."""

from __future__ import annotations

from contextlib import closing

import grpc
import pytest

import dqlite_py
from dqlite_py.pb import rpc_pb2 as rpc
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as
from harness.processes import Cluster, ServerProcess
from harness.products import Options

pytestmark = pytest.mark.process


def channel_to(member: ServerProcess) -> grpc.Channel:
    return grpc.insecure_channel(member.address.client, [("grpc.enable_http_proxy", 0)])


def start_put(channel: grpc.Channel, key: bytes, timeout_s: float) -> grpc.Future:
    put = channel.unary_unary("/etcdserverpb.KV/Put", rpc.PutRequest.SerializeToString, rpc.PutResponse.FromString)
    return put.future(rpc.PutRequest(key=key, prev_kv=True), timeout=timeout_s)


def test_every_member_forwards_writes_while_one_is_downgraded_and_upgraded() -> None:
    with Cluster(CURRENT_SERVER, 3) as cluster:
        changing, current, _ = cluster.start().members
        count = 0
        for product in (released_server(), CURRENT_SERVER):
            restart_as(cluster, changing, product)
            for leader, follower in ((changing, current), (current, changing)):
                cluster.move_leader_to(leader)
                url = f"dqlite://{follower.address.client}/app{count}?create=true"
                with channel_to(follower) as channel, closing(dqlite_py.connect(url)) as connection:
                    assert start_put(channel, b"key", 30).result().prev_kv.version == count
                    connection.execute("CREATE TABLE t(a)")
                    connection.execute("INSERT INTO t VALUES (1)")
                    connection.commit()
                count += 1
        assert not any(b"unexpected frame" in member.log() for member in cluster.members)


def test_a_leader_of_this_version_drops_a_forwarded_put_after_its_grpc_deadline() -> None:
    with Cluster(CURRENT_SERVER, 4, options=Options(election_ms=5000)) as cluster:
        leader = cluster.start().wait_leader()
        follower, *stalled = (member for member in cluster.members if member is not leader)
        with channel_to(follower) as channel:
            start_put(channel, b"first", 30).result()
            for member in stalled:
                member.pause()
            # The first put is proposed, the second queues behind it, and the third lets its deadline pass.
            for key in (b"proposed", b"queued", b"last"):
                assert start_put(channel, key, 0.7).exception() is not None
            for member in stalled:
                member.resume()
            assert not start_put(channel, b"queued", 30).result().HasField("prev_kv")
