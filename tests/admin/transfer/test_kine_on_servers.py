"""Import of kine's table from real PostgreSQL and MariaDB servers."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import quote

import psycopg
import pymysql
import pytest

from dqlite_py.cli.main import main
from harness.pki import Authority
from harness.ports import free_ports
from harness.processes import WAIT_TIMEOUT_S, eventually, run, spawn
from tests.admin.transfer.kine_writer import KineWriter
from tests.admin.transfer.reading import keyspace, refusal
from tests.kit.requirements import require_program

pytestmark = [
    pytest.mark.process,
    # PyMySQL leaves the socket of a connection that was refused to the garbage collector.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
ROWS = 2500  # more than are fetched at a time
POSTGRESQL = """CREATE TABLE kine(id BIGSERIAL PRIMARY KEY, name TEXT COLLATE "C",
    created INTEGER, deleted INTEGER, create_revision BIGINT, prev_revision BIGINT, lease INTEGER,
    value BYTEA, old_value BYTEA)"""
MYSQL = """CREATE TABLE kine(id BIGINT UNSIGNED AUTO_INCREMENT, name VARCHAR(630)
    CHARACTER SET ascii, created INTEGER, deleted INTEGER, create_revision BIGINT UNSIGNED,
    prev_revision BIGINT UNSIGNED, lease INTEGER, value MEDIUMBLOB, old_value MEDIUMBLOB,
    PRIMARY KEY (id))"""
POSTGRESQL_ACCESS = """local all all trust
hostssl all client 127.0.0.1/32 cert
host all all 127.0.0.1/32 scram-sha-256
"""
ONE_ROW = (1, "/registry/a", 1, 0, 0, 0, 0, b"1", None)
SPECIAL_CHARACTERS = "a1@:/?#&=%+() []\u00e9\u20ac"
INSERT = "INSERT INTO kine VALUES(%s, %s, %s, %s, %s, %s, %s, %s, %s)"


def program(name: str, package: str) -> str:
    """Return the path of a program from a Debian package. Skips the test if it is missing."""
    return require_program(name, package, ["/usr/sbin", *Path("/usr/lib/postgresql").glob("*/bin")])


@contextmanager
def running(command: list[str], folder: Path, connect: Callable[[], Any], stop: signal.Signals) -> Iterator[Any]:
    """Run a server as the owner of ``folder``, and yield the first connection to it."""
    refused = (psycopg.OperationalError, pymysql.err.OperationalError)

    def connected() -> Any:
        assert process.poll() is None, (folder / "log").read_text()[-2000:]
        try:
            return connect()
        except refused:
            return None

    with (folder / "log").open("wb") as log:
        process = spawn(command, log)
    try:
        with closing(eventually(connected, f"{command[0]} answers", 60.0)) as connection:
            yield connection
    finally:
        process.send_signal(stop)
        process.wait(WAIT_TIMEOUT_S)


@pytest.fixture
def folder() -> Iterator[Path]:
    """A directory whose path is short enough for a Unix socket."""
    path = Path(run(["mktemp", "-d"], 10.0).stdout.strip())
    yield path
    shutil.rmtree(path)


@pytest.fixture
def port() -> int:
    """The loopback port of a server, at which it offers TLS."""
    return next(free_ports())


@pytest.fixture
def authority(folder: Path) -> Authority:
    """The CA that has signed server.crt and client.crt in the server's directory."""
    authority = Authority(folder)
    for name in ("server", "client"):
        authority.issue(name).key.chmod(0o600)
    return authority


@pytest.fixture
def postgresql(folder: Path, port: int, authority: Authority) -> Iterator[tuple[str, Any]]:
    """The endpoint of a PostgreSQL, and a connection to its database for Kubernetes."""
    initdb, postgres = program("initdb", "postgresql"), program("postgres", "postgresql")
    unprivileged: list[str] = []
    if os.geteuid() == 0:  # it does not run as root
        for path in (folder, folder / "server.key"):
            shutil.chown(path, "nobody")
        unprivileged = [program("setpriv", "util-linux"), "--reuid=nobody", "--clear-groups"]
    data = str(folder / "data")
    options = ["--auth=trust", "--username=postgres", "--no-sync", "--encoding=UTF8"]
    subprocess.run([*unprivileged, initdb, "-D", data, *options], check=True, capture_output=True)
    Path(data, "pg_hba.conf").write_text(POSTGRESQL_ACCESS)
    command = [*unprivileged, postgres, "-D", data, "-k", str(folder), "-p", str(port)]
    command += ["-h", "127.0.0.1", "--ssl=on", f"--ssl_ca_file={authority.path}"]
    command += [f"--ssl_cert_file={folder}/server.crt", f"--ssl_key_file={folder}/server.key"]
    where = {"host": str(folder), "port": port, "user": "postgres", "autocommit": True}
    # After SIGKILL, PostgreSQL's child processes could still write to the directory while it is deleted.
    with running(command, folder, lambda: psycopg.connect(**where, dbname="postgres"), signal.SIGQUIT) as first:
        first.execute("CREATE DATABASE kubernetes")
        with psycopg.connect(**where, dbname="kubernetes") as connection:
            yield f"postgres://postgres:secret@/kubernetes?host={folder}&port={port}", connection


@pytest.fixture
def mysql(folder: Path, port: int, authority: Authority) -> Iterator[tuple[str, Any]]:
    """The endpoint of a MariaDB, and a connection to its database for Kubernetes."""
    names = ("mariadb-install-db", "mariadbd", "my_print_defaults")
    install, server, _ = (program(name, "mariadb-server") for name in names)
    common = ["--no-defaults", f"--datadir={folder}/data"]
    # MariaDB authenticates socket clients by their system user, so that user needs an account.
    made = [install, *common, "--auth-root-authentication-method=normal", "--skip-test-db"]
    subprocess.run([*made, "--user=root"], check=True, capture_output=True)
    socket = f"{folder}/socket"
    command = [server, *common, f"--socket={socket}", "--user=root", "--skip-name-resolve"]
    command += ["--bind-address=127.0.0.1", f"--port={port}", f"--ssl-ca={authority.path}"]
    command += [f"--ssl-cert={folder}/server.crt", f"--ssl-key={folder}/server.key"]
    where = {"unix_socket": socket, "user": "root", "autocommit": True}
    with running(command, folder, lambda: pymysql.connect(**where), signal.SIGKILL) as connection:
        with connection.cursor() as cursor:
            cursor.execute("CREATE DATABASE kubernetes")
            cursor.execute("USE kubernetes")
        yield f"mysql://root:@unix({socket})/kubernetes", connection


@pytest.mark.parametrize(("server", "table"), [("postgresql", POSTGRESQL), ("mysql", MYSQL)])
def test_import_from_a_server_matches_import_from_a_file(server, table, tmp_path, request, capsys) -> None:
    endpoint, connection = request.getfixturevalue(server)
    out = tmp_path / "server.zip"
    line = refusal(["import", "kine", endpoint, str(out)], capsys)
    assert "table kine" in line
    assert "secret" not in line

    with closing(KineWriter(tmp_path / "state.db", seed=5)) as writer:
        writer.write_random_rows(ROWS // 2)
        writer.compact(ROWS // 4)
        writer.write_random_rows(ROWS)
        rows = writer.connection.execute("SELECT * FROM kine").fetchall()
        with connection.cursor() as cursor:
            cursor.execute(table)
            cursor.executemany(INSERT, rows)
    kept = []
    for source, name in ((str(tmp_path / "state.db"), "file"), (endpoint, "server")):
        (tmp_path / name).mkdir()
        assert main(["import", "kine", source, f"{tmp_path}/{name}.zip"]) == 0
        with closing(keyspace(tmp_path / f"{name}.zip", tmp_path / name)) as session:
            tables = ("revisions", "leases", "lease_keys", "meta")
            kept.append([list(session.execute(f"SELECT * FROM {one}")) for one in tables])
    assert kept[0] == kept[1]
    assert len(kept[0][0]) > ROWS // 2


@pytest.mark.parametrize(
    "endpoint",
    ["postgres://nobody@/none?host={folder}", "mysql://nobody@unix({folder}/none)/none", "mysql://host:3306/none"],
)
def test_an_unreachable_server_gives_one_error_line(endpoint, tmp_path, capsys) -> None:
    endpoint = endpoint.format(folder=tmp_path)
    refusal(["import", "kine", endpoint, str(tmp_path / "out.zip")], capsys)


def imports(endpoint: str, directory: Path, *flags: str) -> bool:
    snapshot = directory / "out.zip"
    snapshot.unlink(missing_ok=True)
    return main(["import", "kine", endpoint, str(snapshot), *flags]) == 0


def random_credentials(count: int) -> Iterator[tuple[str, str]]:
    random = Random(0)
    for number in range(count):
        yield f"k3s@site{number}", "".join(random.choices(SPECIAL_CHARACTERS, k=12))


def tls_flags(folder: Path) -> list[str]:
    files = {"cafile": "ca.crt", "certfile": "client.crt", "keyfile": "client.key"}
    return [f"--datastore-{flag}={folder / name}" for flag, name in files.items()]


@pytest.mark.long
def test_postgresql_is_reached_by_every_form_of_endpoint(postgresql, folder, port, tmp_path):
    _, connection = postgresql
    connection.execute('CREATE SCHEMA "k 3s"; SET search_path TO "k 3s"')
    connection.execute(POSTGRESQL)
    connection.execute(INSERT, ONE_ROW)
    connection.execute("CREATE USER client SUPERUSER")
    schema, address = "search_path=none,%22k+3s%22", f"127.0.0.1:{port}"
    for user, password in random_credentials(10):
        connection.execute(f"CREATE USER \"{user}\" SUPERUSER PASSWORD '{password}'")
        credentials = f"{user}:{quote(password, safe='@:')}"
        assert imports(f"postgres://{credentials}@{address}?{schema}", tmp_path), password
    for form in (
        f"postgresql://{credentials}@{address}/Kubernetes?{schema}",
        f"postgres://{credentials}@127.0.0.1:{next(free_ports())},{address}/?{schema}",
        f"postgres://{credentials}@{address}/other?database=kubernetes&{schema}",
        f"postgres://{credentials}@{address}?{schema}&options=-c%20work_mem%3D8MB&timezone=UTC",
        f"postgres://{credentials}@{address}?{schema}&default_query_exec_mode=exec&ssl=true",
    ):
        assert imports(form, tmp_path), form
    assert not imports(f"postgres://{credentials}@{address}", tmp_path)
    assert not imports(f"postgres://{credentials}@{address}?{schema}&sslmode=verify-full", tmp_path)
    assert not imports(f"postgres://client@{address}?{schema}", tmp_path)
    assert imports(f"postgres://client@{address}?{schema}", tmp_path, *tls_flags(folder))


@pytest.mark.long
def test_mysql_is_reached_by_every_form_of_endpoint(mysql, folder, port, tmp_path) -> None:
    _, connection = mysql
    address = f"tcp(127.0.0.1:{port})"
    with connection.cursor() as cursor:
        cursor.execute(MYSQL)
        cursor.execute(INSERT, ONE_ROW)
        cursor.execute("CREATE USER client REQUIRE X509")
        cursor.execute("GRANT ALL ON *.* TO client")
        for user, password in random_credentials(10):
            cursor.execute("GRANT ALL ON *.* TO %s IDENTIFIED BY %s", (user, password))
            assert imports(f"mysql://{user}:{password}@{address}/", tmp_path), password
    server = f"mysql://{user}:{password}@{address}"
    for query in ("tls=skip-verify", "tls=preferred", "tls=0", "parseTime=true&loc=Etc%2FUTC"):
        assert imports(f"{server}/kubern%65tes?{query}", tmp_path), query
    for query in ("tls=true", "tls=1", "tls=TRUE"):  # the system does not trust the authority
        assert not imports(f"{server}/?{query}", tmp_path), query
    assert not imports(f"mysql://client@{address}/", tmp_path)
    assert imports(f"mysql://client@{address}/", tmp_path, *tls_flags(folder))
