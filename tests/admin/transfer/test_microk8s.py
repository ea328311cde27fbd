"""``import dqlite`` against Debian's real dqlite, with the table that MicroK8s keeps in it."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from dqlite_py.admin.transfer import microk8s
from dqlite_py.cli.main import main
from harness.ports import free_ports
from harness.processes import eventually, run, spawn
from harness.toolchains import built
from tests.admin.transfer.kine_writer import KineWriter
from tests.admin.transfer.reading import keyspace, refusal
from tests.interop.clients import INTEROP
from tests.kit import requirements
from tests.kit.requirements import requires, unavailable

pytestmark = [pytest.mark.process, pytest.mark.requires(requirements.program("dqlite-demo", "go-dqlite"))]
TABLE = """CREATE TABLE kine(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL,
    created INTEGER, deleted INTEGER, create_revision INTEGER NOT NULL, prev_revision INTEGER,
    lease INTEGER, value BLOB, old_value BLOB)"""
DEBIAN_GOPATH = Path("/usr/share/gocode")
DUMP_REQUEST = b"\1\0\0\0\x0f\0\0\0k8s\0\0\0\0\0"
TIMEOUT_S = 60.0


@dataclass
class DqliteNode:
    """A running dqlite server."""

    directory: Path
    address: str
    process: subprocess.Popen[bytes]
    shell_flags: Sequence[str] = ()

    def shell(self, *lines: str, cwd: Path | None = None) -> str:
        """Run statements in dqlite's own shell, and return its output."""
        command = ["dqlite", *self.shell_flags, "-s", self.address, "k8s"]
        done = subprocess.run(
            command,
            input="".join(" ".join(line.split()) + "\n" for line in lines),
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            cwd=cwd,
            check=True,
        )
        assert "Error" not in done.stdout, done.stdout[:500]
        return done.stdout

    def stop(self) -> None:
        self.process.kill()
        self.process.wait(10.0)


def new_address() -> str:
    return f"127.0.0.1:{next(free_ports())}"


@contextmanager
def started(command: list[str], directory: Path, address: str, *flags: str) -> Iterator[DqliteNode]:
    with Path(f"{directory}.log").open("ab") as log:
        node = DqliteNode(directory, address, spawn(command, log), flags)
    try:
        if "--join" not in command:  # a node that joins is a spare at first, and knows no leader
            leader = ["dqlite", *flags, "-s", address, "k8s", ".leader"]
            eventually(lambda: run(leader, TIMEOUT_S).returncode == 0, "dqlite leads", TIMEOUT_S)
        yield node
    finally:
        node.stop()


def demo_node(parent: Path, *flags: str) -> Any:
    address = new_address()
    command = ["dqlite-demo", "--api", new_address(), "--db", address, "--dir", str(parent), *flags]
    return started(command, parent / address, address)


def fill(node: DqliteNode, directory: Path, seed: int, rows: int) -> list[Any]:
    """Write a random history to the node, and return what ``import kine`` makes of the same."""
    with closing(KineWriter(directory / "state.db", seed)) as writer:
        writer.write_random_rows(rows // 2)
        writer.compact(rows // 4)
        writer.write_random_rows(rows)
        inserts = [line for line in writer.connection.iterdump() if 'INTO "kine"' in line]
    node.shell(TABLE, *inserts)
    return imported("kine", str(directory / "state.db"))


def imported(*arguments: str) -> list[Any]:
    """Run an import, and return the tables of the snapshot that it wrote."""
    with TemporaryDirectory() as directory:
        snapshot = Path(directory, "out.zip")
        assert main(["import", *arguments, str(snapshot)]) == 0
        with closing(keyspace(snapshot, Path(directory))) as session:
            tables = ("revisions", "leases", "lease_keys", "meta")
            return [list(session.execute(f"SELECT * FROM {table}")) for table in tables]


@pytest.fixture(scope="module")
def filled(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[DqliteNode, list[Any]]]:
    directory = tmp_path_factory.mktemp("dqlite")
    with demo_node(directory) as node:
        yield node, fill(node, directory, seed=1, rows=80)


def test_a_directory_an_address_and_a_dump_give_the_same_keys(filled, tmp_path, capsys) -> None:
    node, expected = filled
    node.shell(f".dump {node.address} k8s", cwd=tmp_path)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    for source in (node.directory, f"{new_address()},{node.address}", tmp_path / "k8s"):
        assert imported("dqlite", str(source)) == expected, source
    assert len(expected[0]) > 60
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
    assert "warning" not in capsys.readouterr().err


def test_a_damaged_dump_is_refused_in_one_line(filled, tmp_path, capsys) -> None:
    node, _ = filled
    node.shell(f".dump {node.address} k8s", cwd=tmp_path)
    database, wal = tmp_path / "k8s", tmp_path / "k8s-wal"
    command = ["import", "dqlite", str(database), str(tmp_path / "out.zip")]
    whole, random = wal.read_bytes(), Random(0)
    for _ in range(10):
        damaged = bytearray(whole)
        damaged[random.randrange(len(whole))] ^= 1
        for content in (damaged, whole[: random.randrange(len(whole))]):
            wal.write_bytes(content)
            assert "write-ahead log" in refusal(command, capsys)
    wal.write_bytes(whole)
    database.write_bytes(b"")
    assert str(database) in refusal(command, capsys)
    wal.unlink()
    assert "k8s-wal" in refusal(command, capsys)
    assert [path.name for path in tmp_path.iterdir()] == ["k8s"]


@contextmanager
def serving(respond: Callable[[str], Sequence[bytes]]) -> Iterator[str]:
    """Yield the address of a server that sends one prepared response on each connection."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as thread:
        server.settimeout(TIMEOUT_S)
        address = f"127.0.0.1:{server.getsockname()[1]}"

        def serve() -> None:
            for response in respond(address):
                connection, _ = server.accept()
                with connection, connection.makefile("rb") as stream:
                    stream.read(24)  # the protocol version and a request of one word
                    connection.sendall(response)

        served = thread.submit(serve)
        yield address
        served.result()


def leader_response(address: str) -> bytes:
    return b"\4\0\0\0\1\0\0\0" + bytes(8) + address.encode().ljust(24, b"\0")


def test_a_dump_that_breaks_off_is_refused_in_one_line(filled, tmp_path, capsys) -> None:
    host, port = filled[0].address.split(":")
    with socket.create_connection((host, port)) as real, real.makefile("rb") as stream:
        real.sendall((1).to_bytes(8, "little") + DUMP_REQUEST)
        header = stream.read(8)
        whole = header + stream.read(8 * int.from_bytes(header[:4], "little"))
    for length in (0, 5, 8, 20, 32, 4000, len(whole) // 2, len(whole) - 1):
        with serving(lambda own, n=length: (leader_response(own), whole[:n])) as address:
            line = refusal(["import", "dqlite", address, str(tmp_path / "out.zip")], capsys)
        assert "closed the connection before its response was complete" in line, length
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "not in dqlite's protocol"),
        (leader_response(""), "no leader is known"),
        (b"", "pass --cert and --key"),
    ],
)
def test_a_server_without_a_leader_is_refused_with_the_cause(response, message, tmp_path, capsys):
    with serving(lambda _: [response]) as address:
        assert message in refusal(["import", "dqlite", address, f"{tmp_path}/out.zip"], capsys)


@pytest.mark.parametrize("content", [None, b"", b"[]", b"- ID: 1", b"- Address: [", b"\0\xff", b"7"])
def test_a_directory_without_a_list_of_servers_is_refused(content, tmp_path, capsys) -> None:
    if content is not None:
        (tmp_path / "cluster.yaml").write_bytes(content)
    line = refusal(["import", "dqlite", str(tmp_path), str(tmp_path / "out.zip")], capsys)
    assert "cluster.yaml" in line


def test_import_kine_points_a_data_directory_to_import_dqlite(filled, tmp_path, capsys) -> None:
    command = ["import", "kine", str(filled[0].directory), str(tmp_path / "out.zip")]
    assert "`dqlite-py import dqlite " in refusal(command, capsys)


@pytest.mark.long
def test_writes_after_the_dump_are_reported(tmp_path: Path, capsys) -> None:
    with demo_node(tmp_path) as node:
        assert "k8s" in refusal(["import", "dqlite", node.address, f"{tmp_path}/out.zip"], capsys)
        fill(node, tmp_path, seed=2, rows=20)
        warnings: list[str] = []
        with microk8s.download_table(microk8s.DqliteConnectionSettings([node.address]), str(tmp_path), warnings.append):
            node.shell("INSERT INTO kine VALUES(21, '/late', 1, 0, 0, 0, 0, '', NULL)")
    (warning,) = warnings
    assert "revision 21" in warning
    assert "20" in warning


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(2))
def test_any_node_leads_to_the_data_across_a_leader_change(seed, tmp_path, capsys) -> None:
    with ExitStack() as stack:
        first = stack.enter_context(demo_node(tmp_path))
        second, third = (stack.enter_context(demo_node(tmp_path, "--join", first.address)) for _ in range(2))
        eventually(lambda: first.shell(".cluster").count("voter") == 3, "three voters", 120.0, 1.0)
        expected = fill(first, tmp_path, seed, rows=Random(seed).randrange(500, 1500))
        assert imported("dqlite", third.address) == expected
        first.stop()
        retry = ["import", "dqlite", second.address, str(tmp_path / "retried.zip")]
        eventually(lambda: main(retry) == 0, "a new leader serves the dump", 120.0, 1.0)
        assert imported("dqlite", f"{first.address},{third.address}") == expected
        assert "warning" not in capsys.readouterr().err
        second.stop()
        third.stop()
        line = refusal(["import", "dqlite", str(third.directory), f"{tmp_path}/out.zip"], capsys)
        assert "dqlite must be running" in line


def tls_node_program() -> Path:
    if not (DEBIAN_GOPATH / "src/github.com/canonical/go-dqlite").exists():
        packages = "golang-github-canonical-go-dqlite-dev and libdqlite-dev"
        requires(unavailable("go:dqlite_node", f"install the Debian packages {packages}"))

    def make(directory: Path) -> None:
        env = {**os.environ, "GO111MODULE": "off", "GOPATH": str(DEBIAN_GOPATH), "GOFLAGS": ""}
        command = ["go", "build", "-tags", "libsqlite3", "-o", "program", "."]
        subprocess.run(command, cwd=directory, env=env, check=True)

    return built("go", "dqlite_node", "", make, build=True, beside=INTEROP) / "program"


def self_signed(directory: Path) -> tuple[str, str]:
    """Write a certificate like MicroK8s's: it names a host, and is no certificate authority."""
    directory.mkdir()
    cert, key = str(directory / "cluster.crt"), str(directory / "cluster.key")
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=k8s"]
    for extension in (
        "subjectAltName=DNS:first-node",
        "basicConstraints=CA:FALSE",
        "keyUsage=keyEncipherment,dataEncipherment,digitalSignature",
        "extendedKeyUsage=serverAuth,clientAuth",
    ):
        command += ["-addext", extension]
    subprocess.run([*command, "-out", cert, "-keyout", key], check=True, capture_output=True)
    return cert, key


@pytest.mark.long
@pytest.mark.timeout(900)
def test_tls_uses_the_certificate_of_the_data_directory(tmp_path: Path, capsys) -> None:
    program = tls_node_program()
    backend, address = tmp_path / "backend", new_address()
    cert, key = self_signed(backend)
    other_cert, other_key = self_signed(tmp_path / "other")
    command = [str(program), str(backend), address]
    with started(command, backend, address, "-c", cert, "-k", key) as node:
        expected = fill(node, tmp_path, seed=3, rows=100)
        assert imported("dqlite", str(backend)) == expected
        plain = ["import", "dqlite", address, str(tmp_path / "out.zip")]
        message = refusal(plain, capsys)
        assert "--cert" in message
        assert "--key" in message
        other = ["--cert", other_cert, "--key", other_key]
        assert "certificate verify failed" in refusal([*plain, *other], capsys)
        assert "cannot load" in refusal([*plain, "--cert", cert, "--key", other_key], capsys)
    with started(command, backend, address, "-c", cert, "-k", key):
        assert imported("dqlite", address, "--cert", cert, "--key", key) == expected
