"""Unmodified third-party etcd libraries against three members with TLS."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient
from harness.pki import Authority, KeyPair
from harness.products import under_test
from harness.tls_servers import credentials, secure_cluster, tls_server
from tests.interop.clients.third_party import ALLOWED_PREFIX, LIBRARIES, PASSWORD, USER, Seen, run_library

pytestmark = pytest.mark.process

AUTH = "/etcdserverpb.Auth/"
ROOT = "root"
ROOT_PASSWORD = "secret"

STREAM_MARK = pytest.mark.dqlite_only("etcd 3.5.1 has no RangeStream")
CASES = [
    pytest.param(library.name, scenario, marks=STREAM_MARK if scenario == "stream" else ())
    for library in LIBRARIES.values()
    for scenario in library.expected()
    if scenario != "auth"
]


@dataclass(frozen=True)
class TlsCluster:
    """Servers that require a client certificate, which has no common name.

    A common name would count as a user, and the gateway would reject it (etcd behaviour).
    """

    endpoints: list[str]
    authority: Authority
    pair: KeyPair

    @property
    def files(self) -> list[Path]:
        return [self.authority.path, self.pair.certificate, self.pair.key]

    def client(self) -> EtcdClient:
        return EtcdClient(self.endpoints[0], credentials(self.authority, self.pair))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsCluster]:
    """Three members, or a single one when the real etcd 3.5.1 validates the programs."""
    folder = tmp_path_factory.mktemp("third-party")
    authority = Authority(folder / "pki", with_key_identifiers=True)
    pair = authority.issue("", file="client")
    if under_test().name == "etcd":
        more = (f"--trusted-ca-file={authority.path}", "--client-cert-auth")
        with tls_server(folder, authority.issue("etcd"), *more) as lone:
            yield TlsCluster([lone.address.client], authority, pair)
        return
    with secure_cluster(authority, folder / "members") as cluster:
        yield TlsCluster(cluster.start().endpoints, authority, pair)


@pytest.fixture(scope="module")
def seen() -> dict[str, Seen]:
    """A cache of each program's results, so that it runs once for all of its scenarios."""
    return {}


@pytest.mark.parametrize(("name", "scenario"), CASES)
def test_a_library_sees_what_etcd_promises(
    name: str, scenario: str, site: TlsCluster, seen: dict[str, Seen], may_build: bool
) -> None:
    library = LIBRARIES[name]
    wanted = library.expected()
    if name not in seen:
        scenarios = [one for one in wanted if one != "auth"]
        seen[name] = run_library(library, site.endpoints, site.files, scenarios, build=may_build)
    assert seen[name][scenario] == wanted[scenario]


@pytest.fixture(scope="module")
def guarded(site: TlsCluster) -> Iterator[TlsCluster]:
    """The same servers with authentication enabled."""
    client = site.client()

    def call_auth(method: str, request: Any) -> bytes:
        return client.raw(AUTH + method, request.SerializeToString())

    for name, password in ((ROOT, ROOT_PASSWORD), (USER, PASSWORD)):
        call_auth("UserAdd", rpc.AuthUserAddRequest(name=name, password=password))
        call_auth("RoleAdd", rpc.AuthRoleAddRequest(name=name))
        call_auth("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=name))
    perm = auth_pb2.Permission(
        permType=auth_pb2.Permission.READWRITE, key=ALLOWED_PREFIX, range_end=ALLOWED_PREFIX[:-1] + b"0"
    )
    call_auth("RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=USER, perm=perm))
    call_auth("AuthEnable", rpc.AuthEnableRequest())
    yield site
    client.close()


@pytest.mark.parametrize("name", LIBRARIES)
def test_a_library_logs_in_and_has_its_users_permissions(name: str, guarded: TlsCluster, may_build: bool) -> None:
    library = LIBRARIES[name]
    found = run_library(library, guarded.endpoints, guarded.files, ["auth"], build=may_build)
    assert found["auth"] == library.expected()["auth"]
