"""Uses each optional feature of a build, and prints its name. Usage: python features.py COMMAND FEATURE...

This program also runs inside the image, so it needs only the standard library. The server and the
mocks of other services listen on loopback or on Unix sockets.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

TIMEOUT_S = 300
RECIPIENT = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
AWS_CONFIG = """
[default]
role_arn = arn:aws:iam::123456789012:role/backups
source_profile = machine
[profile machine]
aws_access_key_id = MACHINE-KEY
aws_secret_access_key = secret
"""
ASSUMED_ROLE = b"""<AssumeRoleResponse><AssumeRoleResult><Credentials>
<AccessKeyId>ROLE-KEY</AccessKeyId><SecretAccessKey>secret</SecretAccessKey><SessionToken>session</SessionToken>
<Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>"""


class MockAws(BaseHTTPRequestHandler):
    """STS, and an empty bucket that only the role may list."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self._respond(200, ASSUMED_ROLE)

    def do_GET(self) -> None:
        self._respond(200 if "ROLE-KEY" in self.headers["authorization"] else 403, b"<ListBucketResult/>")

    def _respond(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body)


class Build:
    """The command of a build. Each method ``use_FEATURE`` fails unless that feature works."""

    def __init__(self, command: str) -> None:
        self._command = command
        self._environment = {"PATH": os.environ["PATH"], "HOME": os.getcwd(), "AWS_EC2_METADATA_DISABLED": "true"}
        self._url = f"unix://{os.getcwd()}/client.sock"
        self._server_pid = 0

    @contextmanager
    def _started(self, *words: str) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen([self._command, *words], env=self._environment, stderr=subprocess.PIPE, text=True) as run:
            try:
                yield run
            finally:
                run.kill()

    def _output(self, *words: str, **variables: str) -> str:
        environment = self._environment | variables
        return subprocess.check_output([self._command, *words], env=environment, text=True, timeout=TIMEOUT_S)

    @contextmanager
    def serving(self) -> Iterator[None]:
        with socket.create_server(("127.0.0.1", 0)) as unused:
            peer = f"--listen-peer-urls=http://127.0.0.1:{unused.getsockname()[1]}"
        with self._started("server", f"--listen-client-urls={self._url}", peer, "--listen-metrics-urls=") as server:
            for line in server.stderr or ():
                sys.stderr.write(line)
                if "ready to serve client requests" in line:
                    break
            self._server_pid = server.pid
            yield

    def use_regexp(self) -> None:
        query = "SELECT 'lamp' REGEXP '^l.*p$', 'lamp' REGEXP '^p'"
        rows = self._output("sql", "shop", "--create", "-m", "csv", "-c", query, f"--endpoints={self._url}")
        assert rows.split()[-1] == "1,0"

    def use_encryption(self) -> None:
        self._output("snapshot", "save", "saved.zip.age", f"--recipient={RECIPIENT}", f"--endpoints={self._url}")
        assert b"age-encryption.org/v1" in Path("saved.zip.age").read_bytes()

    def use_speed(self) -> None:
        loaded = Path(f"/proc/{self._server_pid}/maps").read_text()
        assert "/uvloop/" in loaded
        assert "/deflate/" in loaded

    def use_s3(self) -> None:
        Path("aws").write_text(AWS_CONFIG)
        with HTTPServer(("127.0.0.1", 0), MockAws) as mock:
            threading.Thread(target=mock.serve_forever, daemon=True).start()
            variables = {"AWS_CONFIG_FILE": "aws", "AWS_ENDPOINT_URL": f"http://127.0.0.1:{mock.server_port}"}
            self._output("snapshot", "list", "--dir=s3://backups/edge", AWS_DEFAULT_REGION="eu-west-1", **variables)
            mock.shutdown()

    def use_postgresql(self) -> None:
        self._begin_import("postgres://k3s@127.0.0.1:{}/k3s")

    def use_mysql(self) -> None:
        self._begin_import("mysql://k3s@tcp(127.0.0.1:{})/k3s")

    def _begin_import(self, source: str) -> None:
        """Wait until the driver connects. tests/admin/transfer covers the rest, with real servers."""
        with socket.create_server(("127.0.0.1", 0)) as database:
            database.settimeout(1)
            with self._started("import", "kine", source.format(database.getsockname()[1]), "imported.zip") as run:
                for _ in range(TIMEOUT_S):
                    try:
                        return database.accept()[0].close()
                    except TimeoutError:
                        assert run.poll() is None, run.communicate()
        raise TimeoutError(source)


def main(command: str, *features: str) -> None:
    with tempfile.TemporaryDirectory() as folder, chdir(folder), (build := Build(command)).serving():
        for feature in features:
            getattr(build, f"use_{feature}")()
            print(feature)


if __name__ == "__main__":
    main(*sys.argv[1:])
