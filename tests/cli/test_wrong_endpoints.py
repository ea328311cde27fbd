"""A wrong address gives a notice immediately, and a diagnosis soon after."""

from __future__ import annotations

import math
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import cast

import apsw
import pytest

from dqlite_py.admin.remote.diagnosis import explain_driver_error
from dqlite_py.admin.remote.endpoints import parse_endpoints
from dqlite_py.backup.formats import snapshot_file
from dqlite_py.cli.main import main
from dqlite_py.cli.shell.state import ScriptAborted
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.service.intent import SqlWriteIntent
from dqlite_py.sql.service.machine import enforce_quota
from dqlite_py.sql.service.values import encode_error
from dqlite_py.sql.session import exceptions
from harness.ports import free_ports

SQL = ["sql", "app", "-c", "SELECT 1"]


class FakeMetricsHandler(BaseHTTPRequestHandler):
    """A fake metrics port, which also serves /version."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"etcdserver": "3.6.14"}')

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def saved(tmp_path: Path) -> str:
    sources = []
    for name in ("etcd", "app"):
        sources.append(snapshot_file.DatabaseSource(name, str(tmp_path / name)))
        snapshot_file.create_database(sources[-1].path)
    path = str(tmp_path / "saved.zip")
    snapshot_file.write_snapshot(path, snapshot_file.SnapshotOrigin("1", 1, 1, 1, 1e9), sources)
    return path


@pytest.fixture
def silent() -> Iterator[str]:
    """A port that accepts connections and never responds."""
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


@pytest.fixture
def full() -> Iterator[str]:
    """A port whose connections time out, as behind a firewall that drops packets."""
    with ExitStack() as stack:
        server = stack.enter_context(closing(socket.create_server(("127.0.0.1", 0), backlog=0)))
        address = server.getsockname()
        for _ in range(4):
            client = stack.enter_context(closing(socket.socket()))
            client.setblocking(False)
            client.connect_ex(address)
        yield f"127.0.0.1:{address[1]}"


def error_lines(capsys: pytest.CaptureFixture[str]) -> list[str]:
    printed = capsys.readouterr()
    assert printed.out == ""
    return printed.err.splitlines()


@pytest.mark.ci
def test_a_closed_port_is_diagnosed(saved: str, capsys: pytest.CaptureFixture[str]) -> None:
    wrong = f"127.0.0.1:{next(free_ports())}"
    restore = ["snapshot", "restore", saved, "--database=app"]
    for command in (SQL, ["sql", "-c", ".databases"], restore):
        assert main([*command, "--endpoints", wrong]) == 1
        tried, reason = error_lines(capsys)
        assert wrong in tried
        assert wrong in reason
        assert "--endpoints" in reason


@pytest.mark.ci
def test_a_command_without_the_endpoints_flag_does_not_advise_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    wrong = f"http://127.0.0.1:{next(free_ports())}"
    for source, code in (wrong, 1), (f"{wrong},{wrong}", 1), (f"{wrong}x", 2):
        assert main(["import", "etcd", source, str(tmp_path / "out.zip")]) == code
        assert "--endpoints" not in "".join(error_lines(capsys))


@pytest.mark.ci
def test_each_of_several_endpoints_is_named(full: str, capsys: pytest.CaptureFixture[str]) -> None:
    wrong = f"127.0.0.1:{next(free_ports())}"
    assert main([*SQL, "--endpoints", f"{wrong},{full}"]) == 1
    _, reason = error_lines(capsys)
    assert wrong in reason
    assert full in reason


def test_a_port_of_another_service_fails_without_waiting(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("dqlite_py.cli.connection_monitor.GIVE_UP_AFTER_S", math.inf)
    monkeypatch.setattr("dqlite_py.cli.shell.command.CONNECT_TIMEOUT_S", 600.0)
    with ThreadingHTTPServer(("127.0.0.1", 0), FakeMetricsHandler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        assert main([*SQL, "--endpoints", f"127.0.0.1:{server.server_port}"]) == 1
        server.shutdown()
    _, reason = error_lines(capsys)
    assert "metrics" in reason
    assert "client port" in reason


@pytest.mark.ci
def test_a_port_that_never_responds_is_diagnosed(silent: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*SQL, "--endpoints", silent]) == 1
    _, reason = error_lines(capsys)
    assert silent in reason


def test_a_quota_error_advises_how_to_raise_the_quota() -> None:
    with closing(apsw.Connection(":memory:")) as full:
        full.execute("CREATE TABLE t AS SELECT zeroblob(9000)")
        with pytest.raises(StatementError) as refused:
            enforce_quota(cast(SqlConnection, full), SqlWriteIntent(5_000), 0)
    [target] = parse_endpoints("127.0.0.1:1")
    error = exceptions.from_statement_error(encode_error(refused.value))
    assert "`.quota NAME BYTES`" in explain_driver_error(error, target).message


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (exceptions.outcome_unknown_error(exceptions.TIMED_OUT_MESSAGE), "dqlite-py status --cluster"),
        (exceptions.OperationalError("refused").with_reason(Reason.PERMISSION_DENIED), "--cert"),
        (exceptions.no_such_database_error("shop"), ".databases"),
    ],
)
def test_advice_follows_a_driver_error_as_a_sentence(error: exceptions.Error, advice: str) -> None:
    [target] = parse_endpoints("127.0.0.1:1")
    _, _, last_sentence = explain_driver_error(error, target).message.rpartition(". ")
    assert advice in last_sentence
    assert ":" not in last_sentence


@pytest.mark.parametrize("text", ["failed to connect", "permission denied", "the database may have moved"])
def test_the_text_of_a_users_error_selects_no_advice(text: str) -> None:
    [target] = parse_endpoints(f"127.0.0.1:{next(free_ports())}")
    raised_by_trigger = exceptions.IntegrityError(text, apsw.SQLITE_CONSTRAINT_TRIGGER, "SQLITE_CONSTRAINT_TRIGGER")
    assert explain_driver_error(raised_by_trigger, target).message == text


def test_advice_is_found_behind_the_errors_that_add_a_location() -> None:
    [target] = parse_endpoints("127.0.0.1:1")
    of_script, of_file = ScriptAborted("line 1: a.sql: failed"), exceptions.OperationalError("a.sql: failed")
    of_script.__context__, of_file.__context__ = of_file, exceptions.no_such_database_error("shop")
    message = explain_driver_error(of_script, target).message
    assert message.startswith(of_script.message)
    assert ".databases" in message
