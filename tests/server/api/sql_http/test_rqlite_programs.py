"""golang-migrate and Mailpit, unmodified, with a cluster in the place of rqlite."""

from __future__ import annotations

import json
import smtplib
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from email.message import EmailMessage
from pathlib import Path
from typing import Any, Final

import pytest

from harness.ports import free_ports
from harness.processes import eventually, run, spawn
from harness.toolchains import conda_programs, go_program
from tests.interop.clients import INTEROP
from tests.server.api.sql_http.http_client import OPENER, query_rows

pytestmark = [pytest.mark.process, pytest.mark.long]

MIGRATE: Final = "github.com/golang-migrate/migrate/v4/cmd/migrate"
MAILPIT_VERSION: Final = "1.30.1"
MIGRATIONS: Final = {
    "1_lamps.up.sql": """
        -- Lamps; and their history.
        CREATE TABLE lamp (id INTEGER PRIMARY KEY, name TEXT DEFAULT 'a;b');
        CREATE TABLE lamp_history (name TEXT);
        CREATE TRIGGER lamp_added AFTER INSERT ON lamp BEGIN
            INSERT INTO lamp_history VALUES (CASE WHEN new.id THEN new.name END);
        END;
        INSERT INTO lamp DEFAULT VALUES; /* the end; */
    """,
    "1_lamps.down.sql": "DROP TABLE lamp;\nDROP TABLE lamp_history;\n",
    "2_stock.up.sql": """
        PRAGMA foreign_keys=off;
        ALTER TABLE lamp ADD COLUMN stock INTEGER;
        UPDATE lamp SET stock = 3;
        PRAGMA foreign_keys=on;
    """,
    "2_stock.down.sql": "ALTER TABLE lamp DROP COLUMN stock;",
    "3_broken.up.sql": "DELETE FROM lamp; INSERT INTO nowhere VALUES (1);",
}


def test_golang_migrate_goes_up_and_down(follower: str, tmp_path: Path) -> None:
    program = go_program("migrate", MIGRATE, build=True, tags="rqlite", beside=INTEROP)
    for name, text in MIGRATIONS.items():
        (tmp_path / name).write_text(text)
    url = f"rqlite://{follower}?x-connect-insecure=true"

    def migrate(*arguments: str, exit_code: int = 0) -> str:
        done = run([str(program), "-path", str(tmp_path), "-database", url, *arguments])
        assert done.returncode == exit_code, done.stderr
        return done.stderr

    migrate("up", "2")
    assert query_rows(follower, "main", "SELECT * FROM lamp, lamp_history") == [[1, "a;b", 3, "a;b"]]
    migrate("up", exit_code=1)
    assert migrate("version").strip() == "3 (dirty)"
    migrate("force", "2")
    migrate("down", "1")
    assert query_rows(follower, "main", "SELECT * FROM lamp") == [[1, "a;b"]]
    migrate("down", "-all")
    assert query_rows(follower, "main", "SELECT name FROM sqlite_schema WHERE name LIKE 'lamp%'") == []


class Mailpit:
    """The REST API and the SMTP port of a running Mailpit."""

    def __init__(self) -> None:
        ports = free_ports()
        self.http_port, self.smtp_port = next(ports), next(ports)

    def call(self, path: str, method: str = "GET", body: Any = None) -> bytes:
        data = None if body is None else json.dumps(body).encode()
        url = f"http://127.0.0.1:{self.http_port}{path}"
        with OPENER.open(urllib.request.Request(url, data, method=method), timeout=30) as response:
            return bytes(response.read())

    def is_ready(self) -> bool:
        try:
            self.call("/readyz")
            smtplib.SMTP("127.0.0.1", self.smtp_port, "localhost", timeout=30).quit()
        except OSError:
            return False
        return True

    def send(self, subject: str, attachment: bytes) -> None:
        message = EmailMessage()
        message["From"], message["To"] = "ann@example.test", "bob@example.test"
        message["Subject"] = subject
        message.set_content(f"About {subject}; it's urgent.")
        message.add_attachment(attachment, "application", "octet-stream", filename="data")
        with smtplib.SMTP("127.0.0.1", self.smtp_port, "localhost", timeout=30) as smtp:
            smtp.send_message(message)

    def messages(self, path: str = "/api/v1/messages") -> dict[str, str]:
        """Return the IDs of messages by subject."""
        return {one["Subject"]: one["ID"] for one in json.loads(self.call(path))["messages"]}


@contextmanager
def mailpit(program: Path, endpoint: str, log: Path) -> Iterator[Mailpit]:
    client = Mailpit()
    command = [str(program), "--database", f"http://{endpoint}", "--disable-version-check"]
    command += ["--listen", f"127.0.0.1:{client.http_port}", "--smtp-disable-rdns"]
    command += ["--smtp", f"127.0.0.1:{client.smtp_port}"]
    with log.open("wb") as output:
        process = spawn(command, output)
        try:
            eventually(lambda: process.poll() is not None or client.is_ready(), "Mailpit starts")
            assert process.poll() is None, log.read_text()
            yield client
        finally:
            process.kill()
            process.wait()
    assert "level=error" not in log.read_text()


def test_mailpit_stores_lists_searches_and_deletes_mail(follower: str, tmp_path: Path) -> None:
    program = conda_programs("mailpit", MAILPIT_VERSION, build=True) / "mailpit"
    attachment = bytes(range(256)) * 100
    with mailpit(program, follower, tmp_path / "first.log") as client:
        for subject in ("apples", "bananas", "cherries"):
            client.send(subject, attachment)
    with mailpit(program, follower, tmp_path / "second.log") as client:
        ids = client.messages()
        assert ids.keys() == {"apples", "bananas", "cherries"}
        assert client.messages("/api/v1/search?query=bananas").keys() == {"bananas"}
        message = json.loads(client.call(f"/api/v1/message/{ids['apples']}"))
        assert message["Text"].strip() == "About apples; it's urgent."
        part = message["Attachments"][0]["PartID"]
        assert client.call(f"/api/v1/message/{ids['apples']}/part/{part}") == attachment
        client.call("/api/v1/tags", "PUT", {"IDs": [ids["cherries"]], "Tags": ["red"]})
        assert client.messages("/api/v1/search?query=tag:red").keys() == {"cherries"}
        client.call("/api/v1/messages", "DELETE", {"IDs": [ids["apples"]]})
        client.call("/api/v1/search?query=bananas", "DELETE")
        assert client.messages().keys() == {"cherries"}
        client.call("/api/v1/messages", "DELETE", {})
        assert client.messages() == {}
    assert query_rows(follower, "main", "SELECT count(*) FROM mailbox_data") == [[0]]
