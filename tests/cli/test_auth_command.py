"""``dqlite-py auth`` gives an application one database, and does not lock out its own certificate."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from dqlite_py.admin.remote.endpoints import ClientTlsOptions, parse_endpoints
from dqlite_py.admin.remote.rpc import call_once
from dqlite_py.cli.main import main
from dqlite_py.lib.system.tls.self_signed import key_pem
from dqlite_py.pb import rpc_pb2 as rpc
from harness.pki import Authority
from harness.processes import Cluster
from harness.tls_servers import tls_server

pytestmark = pytest.mark.process


def test_an_application_gets_and_loses_access(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    ca = Authority(tmp_path / "pki")
    pairs = {name: ca.issue(name) for name in ("client", "app")}

    def run(user: str, *words: str, code: int = 0) -> str:
        files = [f"--cacert={ca.path}", f"--cert={pairs[user].certificate}", f"--key={pairs[user].key}"]
        assert main([*words, f"--endpoints={server.address.client}", *files]) == code
        return "".join(capsys.readouterr())

    flags = (f"--trusted-ca-file={ca.path}", "--client-cert-auth")
    with tls_server(tmp_path / "server", ca.issue("server", ["127.0.0.1"]), *flags) as server:
        for database in ("shop", "shop2"):
            run("client", "sql", database, "--create", "-c", "CREATE TABLE t(a)")
        assert "auth grant client --root" in run("client", "auth", "enable", code=1)
        run("client", "auth", "grant", "app", code=2)
        run("client", "auth", "grant", "app", "--root", "--database=shop", code=2)
        for words in (("auth", "grant", "app", "--database=shop"), ("bearer-token", "issue", "app")):
            refusal = run("client", *words, code=1)
            assert ("auth grant client --root" in refusal, "dqlite-py auth enable" in refusal) == (True, True)
        assert json.loads(run("client", "auth", "status", "-ojson")) == {"enabled": False, "users": []}
        for _ in range(2):
            run("client", "auth", "grant", "client", "--root")
            run("client", "auth", "enable")
            run("client", "auth", "grant", "app", "--database=shop")
        roles = {"app": "dqlite/sql/shop", "client": "root", "root": "root"}
        users = [{"user": user, "roles": [role]} for user, role in roles.items()]
        assert json.loads(run("client", "auth", "status", "-ojson")) == {"enabled": True, "users": users}
        run("app", "sql", "shop", "-c", "INSERT INTO t VALUES(1)")
        assert "permission denied" in run("app", "sql", "shop2", "-c", "SELECT * FROM t", code=1)
        assert "permission denied" in run("app", "auth", "grant", "app", "--root", code=1)
        granted = run("client", "auth", "grant", "app", "--database=shop2", "--database=shpo")
        assert ("database shpo" in granted, "database shop2" in granted) == (True, False)
        run("app", "sql", "shop2", "-c", "SELECT * FROM t")
        run("client", "auth", "remove", "client", code=1)
        run("client", "auth", "remove", "app")
        assert "permission denied" in run("app", "sql", "shop", "-c", "SELECT * FROM t", code=1)


def test_authentication_is_not_enabled_without_a_certificate(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(size=1) as cluster:
        endpoints = f"--endpoints={cluster.start().endpoints[0]}"
        assert main(["auth", "enable", endpoints]) == 1
        assert main(["auth", "status", endpoints]) == 0
        assert "disabled" in capsys.readouterr().out
        assert main(["auth", "grant", "app", "--database=shop", endpoints]) == 1
        assert "etcdctl auth enable" in capsys.readouterr().err
        assert main(["auth", "grant", "app", "--root", endpoints]) == 0
        assert main(["bearer-token", "issue", "app", endpoints]) == main(["auth", "remove", "app", endpoints]) == 0
        assert "auth enable" in capsys.readouterr().err


def test_a_server_that_ignores_certificates_needs_a_password(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ca = Authority(tmp_path / "pki")
    pair = ca.issue("client")
    with tls_server(tmp_path / "server", ca.issue("server", ["127.0.0.1"]), f"--trusted-ca-file={ca.path}") as server:
        tls = ClientTlsOptions(str(ca.path), str(pair.certificate), str(pair.key))
        options = (
            f"--endpoints={server.address.client}",
            f"--cacert={ca.path}",
            f"--cert={tls.cert}",
            f"--key={tls.key}",
        )
        assert main(["auth", "grant", "client", "--root", *options]) == 0
        assert main(["auth", "enable", *options]) == 1
        assert "--client-cert-auth" in capsys.readouterr().err
        call_once(parse_endpoints(server.address.client, tls), rpc.AuthUserAddRequest(name="root", password="secret"))
        assert main(["auth", "enable", *options]) == 0
        assert main(["auth", "status", *options]) == 1
        assert main(["auth", "status", "--user=root:secret", *options]) == 0


@pytest.mark.parametrize("accepts_certificates", [True, False])
def test_a_certificate_is_issued_only_if_it_will_be_restricted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], accepts_certificates: bool
) -> None:
    ca, own, output = Authority(tmp_path / "pki"), tmp_path / "own", tmp_path / "app"
    own.mkdir()
    shutil.copy(ca.path, own / "ca.crt")
    (own / "ca.key").write_bytes(key_pem(ca._key))
    pair = ca.issue("client")
    flags = (f"--trusted-ca-file={ca.path}", f"--client-cert-auth={accepts_certificates}")

    def refusal(*words: str) -> str:
        shutil.rmtree(output, ignore_errors=True)
        code = main(["certificate", "issue", f"--cert-dir={own}", f"--output-dir={output}", *machine, *words])
        assert (code, output.exists()) in {(0, True), (1, False)}
        printed = capsys.readouterr().err
        return printed if code else ""

    with tls_server(tmp_path / "server", ca.issue("server", ["127.0.0.1"]), *flags) as server:
        machine = (f"--endpoints={server.address.client}", f"--data-dir={server.address.data_dir}")
        targets = parse_endpoints(
            server.address.client, ClientTlsOptions(str(ca.path), str(pair.certificate), str(pair.key))
        )
        assert "dqlite-py auth enable" in refusal("--user=app")
        call_once(targets, rpc.AuthUserAddRequest(name="root", password="secret"))
        call_once(targets, rpc.AuthUserAddRequest(name="backup", password="secret"))
        for user in ("root", "backup"):
            call_once(targets, rpc.AuthUserGrantRoleRequest(user=user, role="root"))
        assert not refusal("--user=backup")
        call_once(targets, rpc.AuthEnableRequest())
        printed = refusal("--user=app")
        assert not printed if accepts_certificates else "--client-cert-auth" in printed
    assert "--allow-full-access" in refusal("--user=app")
    assert not refusal("--user=app", "--allow-full-access")
    assert not refusal("--user=root")
