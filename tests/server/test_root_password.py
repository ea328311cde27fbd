"""``--root-password-file``: no server accepts a client before authentication is enabled."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import load
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import Login, RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options
from tests.cluster.bootstrapping import WITHIN_S, BootstrappingDqlite, bring_up

PASSWORD = "pass word: ü$"
ROOT = Login("root", PASSWORD)


@pytest.fixture
def flags(tmp_path: Path) -> tuple[str, ...]:
    (tmp_path / "password").write_text(PASSWORD + "\n")
    return f"--root-password-file={tmp_path}/password", "--bcrypt-cost=4"


def first_response_without_a_login(server: ServerProcess) -> str:
    """Send serializable reads until the server responds, and return its error text or "served"."""

    def attempt() -> str:
        try:
            with closing(server.connect()) as client:
                client.get(b"k", serializable=True)
        except RpcFailed as error:
            return "" if error.code in ("UNAVAILABLE", "DEADLINE_EXCEEDED") else error.text
        return "served"

    return eventually(attempt, "a response", WITHIN_S)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_password_reads_the_same_in_each_encoding(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "password").write_bytes(f"{PASSWORD}\r\n".encode(encoding))
    config = load({"root-password-file": f"{tmp_path}/password"}, {}, {})
    assert config.authentication.root_password == PASSWORD
    assert PASSWORD not in repr(config)


@pytest.mark.parametrize("content", [None, b"", b"\n", b"one\ntwo\n", b"x" * 73, b"\xff\x00"])
def test_an_unusable_password_file_is_refused(content: bytes | None, tmp_path: Path) -> None:
    path = tmp_path / "password"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(InvalidSetting) as raised:
        load({"root-password-file": str(path)}, {}, {})
    assert raised.value.setting == "root-password-file"
    assert str(path) in raised.value.reason


@pytest.mark.process
@pytest.mark.dqlite_only
def test_a_new_cluster_never_serves_a_client_without_a_login(flags: tuple[str, ...]) -> None:
    with Cluster(BootstrappingDqlite(), options=Options(extra=flags)) as cluster:
        for member in cluster.members:
            member.login = ROOT
            member.start(wait=False)
        for member in cluster.members:
            assert first_response_without_a_login(member) == "etcdserver: user name is empty"
        first = cluster.members[0]
        first.client.put(b"k", b"v")

        for member in cluster.members:
            member.terminate()
        first.start(wait=False)
        with closing(first.connect()) as client:
            client.wait_connected(WITHIN_S)  # the client port opens without a quorum


@pytest.mark.process
@pytest.mark.dqlite_only
def test_an_existing_root_keeps_its_password(flags: tuple[str, ...]) -> None:
    with Cluster(size=1) as cluster:
        (server,) = cluster.start().members
        server.client.call(rpc.AuthUserAddRequest(name="root", password="earlier"))  # without its role
        server.kill()
        bring_up(server, command=[*server.command, *flags])
        assert first_response_without_a_login(server) == "etcdserver: user name is empty"
        with closing(server.connect(Login("root", "earlier"))) as client:
            client.put(b"k", b"v")
            with pytest.raises(RpcFailed, match="invalid user ID or password"):
                client.log_in(ROOT)


@pytest.mark.process
@pytest.mark.dqlite_only
def test_a_joining_server_enables_authentication_for_its_cluster(flags: tuple[str, ...]) -> None:
    with Cluster(size=2) as cluster:
        first, joiner = cluster.members
        bring_up(first)
        bring_up(joiner, command=[*joiner.command, *flags])
        assert first_response_without_a_login(first) == "etcdserver: user name is empty"
