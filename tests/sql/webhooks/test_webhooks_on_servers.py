"""Webhooks on real servers. The receiver verifies each request with the library of Standard Webhooks."""

from __future__ import annotations

import base64
import json
import sqlite3
import ssl
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

import dqlite_py
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.pki import Authority
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.recovery import roll_back, save
from tests.kit.clients.scraping import scrape
from tests.kit.requirements import MOUNTS, requires

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

SECRET = "whsec_" + base64.b64encode(b"a secret of at least 24 bytes").decode()


class Receiver(ThreadingHTTPServer):
    """An HTTPS server on loopback that collects the changes of correctly signed requests."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        authority, context = Authority(folder), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        pair = authority.issue("receiver")
        context.load_cert_chain(pair.certificate, pair.key)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        (folder / "secret").write_text(f"{SECRET}\n")
        self.arguments = ["app", f"https://127.0.0.1:{self.server_port}/hush", f"--receiver-ca={authority.path}"]
        self.secret_option = f"--secret-file={folder / 'secret'}"
        self.sequence = ""
        self.is_down = False
        self.secret = SECRET
        self.max_bytes = 1 << 30
        self.oversize_status: int | None = 413  # None closes the connection instead
        self.received: list[Any] = []  # the value of each inserted row, and the kind of every other change

    def wait_for(self, *expected: Any) -> None:
        eventually(lambda: self.received == list(expected), f"the changes {expected}")


class Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        if (size_bytes := int(self.headers["content-length"])) > self.server.max_bytes:
            if self.server.oversize_status is not None:
                self.send_error(self.server.oversize_status)
            return
        try:
            message = Webhook(self.server.secret).verify(self.rfile.read(size_bytes), dict(self.headers))
        except WebhookVerificationError:
            self.send_error(401)
            return
        if self.server.is_down:
            self.send_error(503)
            return
        for event in message["data"]["events"]:
            if event["sequence"] > self.server.sequence:
                self.server.sequence = event["sequence"]
                self.server.received += [change.get("new", {}).get("a", change["op"]) for change in event["changes"]]
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def receiver(tmp_path: Path) -> Iterator[Receiver]:
    with Receiver(tmp_path) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def command(member: ServerProcess, *arguments: str) -> Any:
    return run([sys.executable, "-m", "dqlite_py", *arguments, "--endpoints", member.address.client])


def execute(member: ServerProcess, *statements: str) -> None:
    url = f"dqlite://{member.address.client}/app?create=true"
    with closing(dqlite_py.connect(url, autocommit=True, timeout=60)) as connection:
        for sql in statements:
            connection.execute(sql)


def set_up(member: ServerProcess, receiver: Receiver) -> None:
    execute(member, "PRAGMA change_log=ON", "CREATE TABLE t(a)")
    assert command(member, "webhook", "set", *receiver.arguments, receiver.secret_option).stdout == f"{SECRET}\n"
    execute(member, "INSERT INTO t VALUES(1)")
    receiver.wait_for("reset", 1)


def wait_for_state(member: ServerProcess, state: str) -> None:
    eventually(lambda: scrape(member).of("dqlite_webhooks", state=state) == 1, f"the state {state}")


@pytest.mark.core
def test_a_wrong_secret_shows_in_status_and_metrics_until_it_is_replaced(receiver: Receiver) -> None:
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        execute(member, "PRAGMA change_log=ON", "CREATE TABLE t(a)")
        generated = json.loads(command(member, "webhook", "set", *receiver.arguments, "-o", "json").stdout)["secret"]
        execute(member, "INSERT INTO t VALUES('café')")
        wait_for_state(member, "response")
        assert scrape(member).value("dqlite_webhook_lag_seconds") > 0
        status = command(member, "status", "-o", "json")
        assert (status.returncode, "status 401" in status.stderr) == (0, True)
        assert json.loads(status.stdout)[0]["webhooks"][0]["state"] == "response"
        command(member, "webhook", "set", *receiver.arguments, receiver.secret_option)
        receiver.wait_for("reset", "café")
        wait_for_state(member, "ok")
        assert member.terminate() == 0
        assert not [text for text in (SECRET, generated, "hush") if text.encode() in member.log()]


def test_delivery_adapts_to_the_size_limit_during_a_rotation(tmp_path: Path, receiver: Receiver) -> None:
    new_secret = "whsec_" + base64.b64encode(bytes(32)).decode()
    (tmp_path / "new").write_text(new_secret)
    values = [str(number) * 8_000 for number in range(4)]
    insert = "INSERT INTO t VALUES " + ",".join(f"('{value}')" for value in values)
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        set_up(member, receiver)
        command(member, "webhook", "set", *receiver.arguments, f"--secret-file={tmp_path / 'new'}")
        receiver.max_bytes, receiver.oversize_status = 25_000, None
        execute(member, insert)
        receiver.wait_for("reset", 1, *values)
        receiver.secret, receiver.max_bytes, receiver.oversize_status = new_secret, 10_000, 413
        execute(member, "INSERT INTO t VALUES(zeroblob(2000000))", insert)
        receiver.wait_for("reset", 1, *values, "reread", *values)


@pytest.mark.long
def test_a_restored_database_is_announced_and_a_restored_cluster_is_silent(tmp_path: Path, receiver: Receiver) -> None:
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        set_up(member, receiver)
        saved = save(member, tmp_path / "saved.zip")
        with closing(sqlite3.connect(tmp_path / "app.db")) as file:
            file.execute("CREATE TABLE t(a)")
        assert command(member, "sql", "app", "-c", f".restore {tmp_path / 'app.db'}").returncode == 0
        before = ["reset", 1, "schema", "schema", "reread"]
        receiver.wait_for(*before)
        member.terminate()
        assert roll_back(member, saved)[0] == 0
        member.start()
        execute(member, *["INSERT INTO t VALUES(2)"] * 3)
        assert "restored" in json.loads(command(member, "webhook", "list", "-o", "json").stdout)[0]["error"]
        assert receiver.received == before
        assert command(member, "webhook", "reset", "app").returncode == 0
        execute(member, "INSERT INTO t VALUES(3)")
        receiver.wait_for(*before, "reset", 3)


@pytest.mark.long
def test_a_backlog_is_delivered_while_the_disk_is_full(tmp_path: Path, receiver: Receiver) -> None:
    requires(MOUNTS)
    (disk := tmp_path / "disk").mkdir()
    assert run(["mount", "-t", "tmpfs", "-o", "size=300m", "tmpfs", str(disk)]).returncode == 0
    try:
        with Cluster(size=1, directory=disk) as cluster:
            (member,) = cluster.start().members
            set_up(member, receiver)
            receiver.is_down = True
            execute(member, "INSERT INTO t VALUES(2)")
            wait_for_state(member, "response")
            assert "No space" in run(["dd", "if=/dev/zero", f"of={disk / 'filler'}", "bs=1M", "count=300"]).stderr
            receiver.is_down = False
            receiver.wait_for("reset", 1, 2)
            wait_for_state(member, "ok")
            assert command(member, "webhook", "reset", "app").returncode == 0
            receiver.wait_for("reset", 1, 2, "reset")
            (disk / "filler").unlink()
            member.restart()
            execute(member, "INSERT INTO t VALUES(3)")
            receiver.wait_for("reset", 1, 2, "reset", 3)
    finally:
        run(["umount", "--lazy", str(disk)])


@pytest.mark.long
def test_a_released_leader_continues_the_delivery(tmp_path: Path, receiver: Receiver) -> None:
    with Cluster(CURRENT_SERVER, 2) as cluster:
        new, old = cluster.members
        runs_as(cluster, old, released_server())
        cluster.start().move_leader_to(new)
        set_up(new, receiver)
        receiver.secret = "whsec_" + base64.b64encode(bytes(32)).decode()
        (tmp_path / "new").write_text(receiver.secret)
        command(old, "webhook", "set", *receiver.arguments, f"--secret-file={tmp_path / 'new'}")
        cluster.move_leader_to(old)
        execute(new, "INSERT INTO t VALUES(2)")
        receiver.wait_for("reset", 1, 2)
        cluster.move_leader_to(new)
        execute(new, "INSERT INTO t VALUES(3)")
        receiver.wait_for("reset", 1, 2, 3)
        cluster.move_leader_to(old)
        assert command(new, "webhook", "reset", "app").returncode == 0
        receiver.wait_for("reset", 1, 2, 3, "reset")
        cluster.move_leader_to(new)
        execute(new, "INSERT INTO t VALUES(4)")
        receiver.wait_for("reset", 1, 2, 3, "reset", 4)
