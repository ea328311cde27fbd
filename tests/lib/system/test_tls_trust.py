"""A CA file means the same in every client and on every Python."""

from __future__ import annotations

import ast
import io
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dqlite_py.admin.transfer import kine_servers
from dqlite_py.admin.transfer.kine_endpoints import DatastoreTlsFiles
from dqlite_py.cli import webhook
from dqlite_py.client import sockets
from dqlite_py.lib.system.tls.authority import _handshake_error
from dqlite_py.lib.system.tls.contexts import TlsFiles, client_context
from dqlite_py.lib.system.tls.trust import verifying_context
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.webhooks import sender
from harness import REPOSITORY
from harness.pki import Authority, KeyPair
from tests.kit.requirements import require_program

CLIENTS: dict[str, Callable[[Path], ssl.SSLContext | None]] = {
    "member": lambda ca: client_context(TlsFiles(ca_bundle=str(ca))),
    "driver": lambda ca: sockets.tls_context(Settings(database="shop", cafile=str(ca))),
    "webhook": lambda ca: sender.tls_context(webhook._read_ca(io.BytesIO(ca.read_bytes()))),
    "import": lambda ca: kine_servers._tls_context(DatastoreTlsFiles(str(ca)), verify=True),
}
FORMS: dict[str, Callable[[str], bytes]] = {
    "PEM": str.encode,
    "DER": ssl.PEM_cert_to_DER_cert,
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "with a comment": lambda text: f"# Zertifikat für alle\n{text}".encode("utf-8-sig"),
}


def failure(client: str, ca: Path, server: KeyPair, host: str = "localhost") -> str:
    context = CLIENTS[client](ca)
    assert context is not None
    return _handshake_error(TlsFiles(str(server.certificate), str(server.key)), context, host)


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("form", FORMS)
def test_every_certificate_of_a_ca_file_is_a_trust_anchor(client: str, form: str, tmp_path: Path) -> None:
    """These certificates have no key identifiers, so the strict flags of Python 3.13 would refuse them."""
    root, file = Authority(tmp_path), tmp_path / "given"
    intermediate = root.delegate("intermediate")
    for ca, other in ((root, Authority(tmp_path, "other")), (intermediate, root)):
        file.write_bytes(FORMS[form](ca.path.read_text()))
        assert failure(client, file, ca.issue("server")) == ""
        assert failure(client, file, ca.issue("server"), "another-host")
        assert failure(client, file, ca.issue("server", days=-1))
        assert failure(client, file, other.issue("server"))


@pytest.mark.parametrize("client", ["driver", "webhook", "import"])
def test_a_certificate_that_is_commented_out_is_ignored(client: str, tmp_path: Path) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    new.path.write_text("".join(f"# {line}\n" for line in old.path.read_text().splitlines()) + new.path.read_text())
    assert failure(client, new.path, new.issue("server")) == ""
    assert failure(client, new.path, old.issue("server"))


@pytest.mark.parametrize("client", ["member", "driver", "import"])
@pytest.mark.parametrize("option", ["-addtrust", "-addreject"])
def test_the_trust_settings_of_openssl_apply(client: str, option: str, tmp_path: Path) -> None:
    ca, file = Authority(tmp_path), tmp_path / "given"
    openssl = require_program("openssl", "openssl")
    subprocess.run([openssl, "x509", "-in", ca.path, option, "serverAuth", "-out", file], check=True)
    assert bool(failure(client, file, ca.issue("server"))) == (option == "-addreject")


@pytest.mark.parametrize("client", CLIENTS)
def test_sslkeylogfile_applies_except_to_members(client: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca, log = Authority(tmp_path), tmp_path / "keys.log"
    log.touch()
    monkeypatch.setenv("SSLKEYLOGFILE", str(log))
    assert failure(client, ca.path, ca.issue("server")) == ""
    assert ("TRAFFIC_SECRET" in log.read_text()) == (client != "member")


def test_a_python_that_ignores_its_environment_logs_no_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSLKEYLOGFILE", str(tmp_path / "keys.log"))
    code = "from dqlite_py.lib.system.tls import trust; trust.verifying_context(may_log_keys=True)"
    subprocess.run([sys.executable, "-E", "-c", code], cwd=REPOSITORY, check=True)
    assert not (tmp_path / "keys.log").exists()


def test_an_empty_bundle_does_not_select_the_cas_of_the_system() -> None:
    with pytest.raises(ValueError, match="Empty"):
        verifying_context(ca_pem="")


def makes_client_context(call: ast.Call) -> bool:
    name, text = ast.unparse(call.func).rpartition(".")[2], ast.unparse(call)
    if name in {"urlopen", "urlretrieve", "HTTPSConnection"}:
        return "context=" not in text
    if name == "SSLContext":
        return "PROTOCOL_TLS_SERVER" not in text
    return name == "create_default_context" or "PROTOCOL_TLS_CLIENT" in text or "ssl=True" in text


def makers_of_verifying_contexts() -> Iterator[str]:
    for path in (REPOSITORY / "dqlite_py").rglob("*.py"):
        text = path.read_text()
        if not any(word in text for word in ("ssl", "urllib.request", "HTTPSConnection")):
            continue
        for top in ast.parse(text).body:
            for scope in top.body if isinstance(top, ast.ClassDef) else [top]:
                calls = (node for node in ast.walk(scope) if isinstance(node, ast.Call))
                if any(map(makes_client_context, calls)) and not never_verifies(scope):
                    yield getattr(scope, "name", path.name).lstrip("_")


def never_verifies(scope: ast.stmt) -> bool:
    return "context.verify_mode = ssl.CERT_NONE" in map(ast.unparse, getattr(scope, "body", ()))


def test_one_function_makes_every_verifying_client_context() -> None:
    assert sorted(makers_of_verifying_contexts()) == [
        "client_context",  # its own context only delegates to the current one, which `verifying_context` makes
        "greeting_for",  # it only produces a ClientHello
        "verifying_context",
    ]
