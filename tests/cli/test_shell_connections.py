"""The SQL shell connects over Unix sockets and honours every TLS flag."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from dqlite_py.cli.main import main
from tests.kit.pki import Authority
from tests.kit.ports import free_ports
from tests.kit.processes import Cluster

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def flags(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, list[str]]]:
    """Start a server that requires client certificates, and yield the shell's flags by name."""
    directory: Path = tmp_path_factory.mktemp("shell")
    ca, other_ca = Authority(directory / "pki"), Authority(directory / "other", "other")
    pair, client = ca.issue("server", ["localhost"]), ca.issue("client")
    port = next(free_ports())
    with Cluster(size=1) as cluster:
        (server,) = cluster.members
        urls = f"https://127.0.0.1:{port},unix://{directory}/c,unixs://{directory}/s"
        server.command = [
            f"{part},{urls}" if part.startswith("--listen-client") else part
            for part in server.command
        ]
        server.command += [f"--cert-file={pair.certificate}", f"--key-file={pair.key}"]
        server.command += [f"--trusted-ca-file={ca.path}", "--client-cert-auth"]
        server.start()
        yield {
            "https": [f"--endpoints=https://localhost:{port}"],
            "no-scheme": [f"--endpoints=localhost:{port}"],
            "other-host": [f"--endpoints=https://127.0.0.1:{port}"],
            "unix": [f"--endpoints=unix://{directory}/c"],
            "unixs": [f"--endpoints=unixs://{directory}/s"],
            "ca": [f"--cacert={ca.path}"],
            "other-ca": [f"--cacert={other_ca.path}"],
            "missing-ca": [f"--cacert={directory}/missing.pem"],
            "cert": [f"--cert={client.certificate}", f"--key={client.key}"],
            "insecure": ["--insecure-skip-tls-verify"],
        }


def select(flags: dict[str, list[str]], names: str) -> int:
    chosen = [flag for name in names.split() for flag in flags[name]]
    return main(["sql", "etcd", "-list", "-c", "SELECT 6 * 7", *chosen])


@pytest.mark.parametrize(
    "names",
    [
        "unix",
        "unixs ca cert",
        "unixs insecure cert",
        "https ca cert",
        "no-scheme ca cert",
        "other-host insecure cert",
    ],
)
def test_the_shell_connects(flags: dict[str, list[str]], names: str, capsys) -> None:
    assert select(flags, names) == 0
    assert capsys.readouterr().out.split() == ["42"]


@pytest.mark.parametrize(
    ("names", "hint"),
    [
        ("https ca", "--cert"),
        ("https other-ca cert", "--cacert"),
        ("other-host ca cert", "127.0.0.1"),
        ("https missing-ca cert", "missing.pem"),
        ("no-scheme", "https://"),
    ],
)
def test_the_shell_names_what_is_wrong_with_tls(
    flags: dict[str, list[str]], names: str, hint: str, capsys
) -> None:
    assert select(flags, names) == 1
    printed = capsys.readouterr()
    assert not printed.out
    assert hint in printed.err.splitlines()[-1]
