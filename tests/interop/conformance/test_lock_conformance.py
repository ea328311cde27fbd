"""The lock, election and health services, compared with the real etcds.

Responses must be equal, including revisions, once IDs and terms are removed. They are compared over
gRPC on each of three members, and as JSON.
"""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf.message import Message

from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import health_pb2 as health
from dqlite_py.pb import lock_pb2 as lock
from harness.etcd_client import EtcdClient, RpcFailed
from harness.processes import Cluster
from harness.products import VERSIONS, Etcd, under_test
from tests.interop.conformance.gateway_clients import ClientPair, HttpClient, lines_of
from tests.kit.clients.lock_client import ELECTION, LOCK
from tests.kit.requirements import real_etcd, requires

pytestmark = pytest.mark.process

HEALTH = "/grpc.health.v1.Health/"
LEASE, OTHER, NEGATIVE, UNKNOWN = 31, 0x7FFF, -5, 404


@pytest.fixture(scope="module", params=VERSIONS)
def clusters(request: pytest.FixtureRequest, may_build: bool) -> Iterator[tuple[Cluster, Cluster]]:
    """Both stores see the same writes through the whole module, so they stay equal."""
    requires(real_etcd(request.param, build=may_build))
    with Cluster(under_test()) as ours, Cluster(Etcd(request.param), 1) as theirs:
        for cluster in (ours.start(), theirs.start()):
            for lease in (LEASE, OTHER, NEGATIVE):
                cluster.members[0].client.grant(600, lease)
        yield ours, theirs


def leader_key(name: bytes, revision: int, lease: int = LEASE) -> election.LeaderKey:
    return election.LeaderKey(name=name, key=name + b"/%x" % lease, rev=revision, lease=lease)


def call_result(client: EtcdClient, path: str, request: Message, response: Any) -> str:
    """Return the member's response without its IDs and term, or its error."""
    try:
        found = response.FromString(client.raw(path, request.SerializeToString()))
    except RpcFailed as refused:
        return f"{refused.code}: {refused.text}"
    if isinstance(found, health.HealthCheckResponse):
        return str(found)
    for field in ("cluster_id", "member_id", "raft_term"):
        assert getattr(found.header, field)
        found.header.ClearField(field)
    return str(found)


RpcCall = tuple[str, Message, Any]


def locking(name: bytes, lease: int) -> RpcCall:
    return LOCK + "Lock", lock.LockRequest(name=name, lease=lease), lock.LockResponse


def unlocking(key: bytes) -> RpcCall:
    return LOCK + "Unlock", lock.UnlockRequest(key=key), lock.UnlockResponse


def campaign(name: bytes, value: bytes, lease: int = LEASE) -> RpcCall:
    request = election.CampaignRequest(name=name, lease=lease, value=value)
    return ELECTION + "Campaign", request, election.CampaignResponse


def leader(name: bytes) -> RpcCall:
    return ELECTION + "Leader", election.LeaderRequest(name=name), election.LeaderResponse


def proclaim(as_leader: election.LeaderKey | None, value: bytes) -> RpcCall:
    request = election.ProclaimRequest(leader=as_leader, value=value)
    return ELECTION + "Proclaim", request, election.ProclaimResponse


def resign(as_leader: election.LeaderKey | None) -> RpcCall:
    request = election.ResignRequest(leader=as_leader)
    return ELECTION + "Resign", request, election.ResignResponse


def check(service: str) -> RpcCall:
    request = health.HealthCheckRequest(service=service)
    return HEALTH + "Check", request, health.HealthCheckResponse


def calls_of(name: bytes, first: int) -> list[RpcCall]:
    """Return calls on fresh names; the first write will have the revision ``first``."""
    rank = first + 4  # of the campaign, after three locks and the one unlock that deletes
    return [
        locking(b"l" + name, LEASE),
        locking(b"l" + name, LEASE),
        locking(b"other-" + name, OTHER),
        locking(b"negative-" + name, NEGATIVE),
        locking(b"l" + name, UNKNOWN),
        locking(b"fresh-" + name, UNKNOWN),
        unlocking(b"l" + name + b"/1f"),
        unlocking(b"l" + name + b"/1f"),
        unlocking(b""),
        leader(name),
        leader(b""),
        campaign(name, b"v"),
        campaign(name, b"v"),
        campaign(name, b"w"),
        campaign(name, b"x", UNKNOWN),
        leader(name),
        proclaim(leader_key(name, rank), b"proclaimed"),
        proclaim(leader_key(name, rank + 1), b"no"),
        proclaim(leader_key(name, rank, OTHER), b"no"),
        proclaim(None, b"no"),
        proclaim(election.LeaderKey(), b"no"),
        leader(name),
        resign(None),
        resign(election.LeaderKey()),
        resign(leader_key(name, rank + 1)),
        leader(name),
        resign(leader_key(name, rank)),
        resign(leader_key(name, rank)),
        leader(name),
        *(check(service) for service in ("", "etcdserverpb.KV", "v3lockpb.Lock", "x")),
    ]


@pytest.mark.parametrize("number", range(3))
def test_every_grpc_response_matches_etcd(clusters: tuple[Cluster, Cluster], number: int) -> None:
    ours, theirs = (cluster.members for cluster in clusters)
    oracle = theirs[0].client
    first = oracle.revision() + 1
    seen = []
    for path, request, response in calls_of(b"m%d" % number, first):
        expected = call_result(oracle, path, request, response)
        assert call_result(ours[number].client, path, request, response) == expected, (path, request)
        seen.append(expected)
    assert any(f"rev: {first + 4}" in text for text in seen), "the ranks above are guessed wrongly"


def encoded(**fields: Any) -> str:
    return json.dumps(
        {
            name: base64.b64encode(value).decode() if isinstance(value, bytes) else value
            for name, value in fields.items()
        }
    )


def json_calls(first: int) -> list[tuple[str, str]]:
    leader = {"name": "ago=", "key": "agovMWY=", "rev": str(first + 1), "lease": str(LEASE)}
    return [
        ("lock/lock", encoded(name=b"json", lease=LEASE)),
        ("lock/lock", encoded(name=b"json", lease=str(UNKNOWN))),
        ("lock/lock", encoded(name=5)),
        ("lock/unlock", encoded(key=b"json/1f")),
        ("lock/unlock", "{}"),
        ("election/leader", encoded(name=b"j\n")),
        ("election/campaign", encoded(name=b"j\n", lease=LEASE, value=b"v")),
        ("election/leader", encoded(name=b"j\n")),
        ("election/proclaim", json.dumps({"leader": leader, "value": "dw=="})),
        ("election/proclaim", json.dumps({"leader": {**leader, "rev": "1"}, "value": "dw=="})),
        ("election/proclaim", "{}"),
        ("election/resign", "{}"),
        ("election/resign", json.dumps({"leader": {**leader, "rev": str(first + 2)}})),
        ("election/leader", encoded(name=b"j\n")),
    ]


def test_every_json_response_matches_etcd(clusters: tuple[Cluster, Cluster]) -> None:
    ours, theirs = (HttpClient(cluster.members[-1].address.client) for cluster in clusters)
    product = clusters[1].product
    assert isinstance(product, Etcd)
    clients = ClientPair(ours, theirs, product.version)
    first = clusters[1].members[0].client.revision() + 1
    malformed = 400
    for path, body in json_calls(first):
        found, expected = clients.both(f"/v3/{path}", body)
        if expected[0] == malformed:  # each parser has its own message
            assert found[:2] == expected[:2]
        else:
            assert found == expected, (path, body)
    ours.close()
    theirs.close()


def test_json_observe_responses_match_etcd(clusters: tuple[Cluster, Cluster]) -> None:
    streams = []
    for cluster in clusters:
        member = cluster.members[-1]

        def lead(value: bytes, client: EtcdClient = member.client) -> election.LeaderKey:
            path, request, response = campaign(b"observed", value)
            return response.FromString(client.raw(path, request.SerializeToString())).leader

        own = lead(b"one")
        http = HttpClient(member.address.client)
        response = http.send("/v3/election/observe", encoded(name=b"observed"))
        streams.append(lines_of(response, 1))
        lead(b"two")
        streams[-1] += lines_of(response, 1)
        resign = election.ResignRequest(leader=own)
        member.client.raw(ELECTION + "Resign", resign.SerializeToString())
        response.close()
        http.close()
    assert streams[0] == streams[1]
    values = [line["result"]["kv"]["value"] for line in streams[0]]
    assert values == ["b25l", "dHdv"]


def test_the_health_watch_matches_etcd(clusters: tuple[Cluster, Cluster]) -> None:
    for service in ("", "etcdserverpb.KV"):
        seen = []
        for cluster in clusters:
            client = cluster.members[0].client
            stream = client._channel.unary_stream(
                HEALTH + "Watch", response_deserializer=health.HealthCheckResponse.FromString
            )
            call = stream(health.HealthCheckRequest(service=service).SerializeToString(), timeout=10)
            seen.append(next(call).status)
            call.cancel()
        assert seen[0] == seen[1], service


def test_a_wait_that_passes_its_deadline_leaves_no_key(clusters: tuple[Cluster, Cluster]) -> None:
    for cluster in clusters:
        client = cluster.members[-1].client
        for lease, timeout_s, code in ((LEASE, 60.0, "OK"), (OTHER, 1.0, "DEADLINE_EXCEEDED")):
            request = lock.LockRequest(name=b"late", lease=lease)
            try:
                client.raw(LOCK + "Lock", request.SerializeToString(), timeout_s=timeout_s)
                found = "OK"
            except RpcFailed as refused:
                # If etcd notices the deadline before its client does, it reports it with the code UNKNOWN.
                is_etcds_deadline = cluster.product.name == "etcd" and refused.text == "context deadline exceeded"
                found = "DEADLINE_EXCEEDED" if is_etcds_deadline else refused.code
            assert found == code, cluster.product.name
        deadline = time.monotonic() + 60.0
        while len(keys := [kv.key for kv in client.prefix(b"late/").kvs]) > 1:
            assert time.monotonic() < deadline
        assert keys == [b"late/1f"]
