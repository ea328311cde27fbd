"""The differences that docs/etcd-compatibility.md describes and that no other test covers."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.version import SERVER_VERSION
from harness import REPOSITORY
from harness.etcd_client import EtcdClient, RpcFailed
from harness.processes import Cluster, WaitTimeout
from harness.products import NEWER_ETCD, Dqlite, Etcd, Options, Product
from tests.kit.requirements import real_etcd, requires

pytestmark = pytest.mark.process

PAGE = (REPOSITORY / "docs" / "etcd-compatibility.md").read_text()
QUOTA_BYTES = 1_000_000
VALUE_BYTES = 100_000
MAX_PUTS = 2000  # etcd updates its size only every 100 ms, so it can overshoot the quota


@pytest.fixture(params=["here", "etcd"])
def product(request: pytest.FixtureRequest, may_build: bool) -> Product:
    if request.param == "here":
        return Dqlite()
    requires(real_etcd(NEWER_ETCD, build=may_build))
    return Etcd(NEWER_ETCD)


def alarms(client: EtcdClient) -> list[rpc.AlarmMember]:
    return list(client.call(rpc.AlarmRequest()).alarms)


@pytest.mark.core
def test_a_full_store_recovers_as_the_etcd_manual_describes(product: Product, tmp_path: Path) -> None:
    options = Options(extra=(f"--quota-backend-bytes={QUOTA_BYTES}",))
    with Cluster(product, 1, options=options, directory=tmp_path) as cluster:
        client = cluster.start().members[0].client
        status = client.status()
        empty, sizes_kb = ("64 kB", {64}) if product.name == "dqlite" else ("20 to 28 kB", {20, 24, 28})
        assert status.dbSize / 1024 in sizes_kb
        assert f"{empty} " in PAGE
        assert status.dbSizeQuota == QUOTA_BYTES

        with pytest.raises(RpcFailed, match="database space exceeded"):
            for _ in range(MAX_PUTS):
                client.put(b"k", os.urandom(VALUE_BYTES))
        [alarm] = alarms(client)
        client.compact(client.revision())
        client.call(rpc.DefragmentRequest())
        with pytest.raises(RpcFailed, match="database space exceeded"):
            client.put(b"k", b"")
        disarm = rpc.AlarmRequest.DEACTIVATE
        client.call(rpc.AlarmRequest(action=disarm, memberID=alarm.memberID, alarm=alarm.alarm))
        client.put(b"k", b"")


def test_the_version_and_the_minimum_request_limit_match_the_page(tmp_path: Path) -> None:
    assert f"Clients see etcd {SERVER_VERSION}" in PAGE
    assert "at least 1024" in PAGE
    options = Options(extra=("--max-request-bytes=1023",))
    with (
        Cluster(Dqlite(), 1, options=options, directory=tmp_path) as cluster,
        pytest.raises(WaitTimeout, match="--max-request-bytes: 1023 must be at least 1024"),
    ):
        cluster.start()
