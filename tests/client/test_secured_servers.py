"""The driver and the shell against a server that requires certificates and passwords."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dqlite_py import client
from dqlite_py.cli.main import main
from harness.pki import Authority
from harness.tls_servers import credentials, secure_cluster
from tests.kit.clients.users import UserClient, enable_auth_with_users, grant

pytestmark = pytest.mark.process


async def connected(url: str, **settings: Any) -> None:
    async with client.aconnect(url, **settings):
        pass


@pytest.mark.core
def test_certificates_and_passwords_are_presented_and_permissions_apply(tmp_path: Path, capsys: Any) -> None:
    ca = Authority(tmp_path / "pki")
    pair = ca.issue("application")
    files = {"cafile": ca.path, "certfile": pair.certificate, "keyfile": pair.key}
    settings: dict[str, Any] = {name: str(path) for name, path in files.items()}
    with secure_cluster(ca, tmp_path / "members", size=1) as cluster:
        (endpoint,) = cluster.start().endpoints
        url = f"dqlite://{endpoint}/app"
        connection = client.connect(url, create=True, **settings)
        connection.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (1)")
        connection.close()
        stranger = str(Authority(tmp_path / "other").path)
        peer_port = f"dqlite://127.0.0.1:{cluster.members[0].address.peer_port}/app"
        at_once_s = 600.0  # longer than the test may take, so each error must come without retries
        for place, given, patience_s, remedy in (
            (url, {}, at_once_s, "connect with cafile=FILE"),
            (url, {**settings, "cafile": stranger}, at_once_s, "CA certificate .*cafile=FILE"),
            (url, {"cafile": settings["cafile"]}, at_once_s, "certfile=FILE and keyfile=FILE"),
            (peer_port, settings, at_once_s, "peer port: "),
        ):
            with pytest.raises(client.OperationalError, match=remedy):
                client.connect(place, timeout_s=patience_s, **given)
            with pytest.raises(client.OperationalError, match=remedy):
                asyncio.run(connected(place, timeout_s=patience_s, **given))

        with UserClient(endpoint, credentials(ca, pair)) as users:
            token = enable_auth_with_users(users)
            users.call(grant("as", b"dqlite/sql/app", kind=0), token)  # alice may read
        alice = client.connect(url, create=True, user="alice", password="wonder", **settings)
        assert alice.execute("SELECT a FROM t").fetchall() == [(1,)]
        with pytest.raises(client.OperationalError, match="permission denied"):
            alice.execute("INSERT INTO t VALUES (2)")
        alice.close()
        flags = [f"--cacert={ca.path}", f"--cert={pair.certificate}", f"--key={pair.key}"]
        endpoints = f"--endpoints=https://{endpoint}"
        query = ["-m", "csv", "-c", "SELECT a FROM t"]
        assert main(["sql", "app", endpoints, *flags, "--user=root:secret", *query]) == 0
        assert capsys.readouterr().out == "a\n1\n"
