"""Three members on 10.0.0.1 to 10.0.0.3, behind deploy/haproxy.cfg on 10.0.0.4."""

from __future__ import annotations

import csv
import json
import os
import re
import shlex
import signal
import socket
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from harness import REPOSITORY
from harness.machines import Machines
from harness.processes import eventually
from tests.docs.certificates import create_certificates
from tests.docs.pages import ANONYMOUS, DOCS, CodeBlock, code_blocks, member_command, write_secrets
from tests.kit.requirements import program

HAPROXY = program("haproxy", "haproxy", also_in=["/usr/sbin"])
CONFIG = REPOSITORY / "deploy" / "haproxy.cfg"
MEMBERS = (1, 2, 3)
TIMEOUT_S = 90.0
TLS_FLAGS = "--cert-file server.crt --key-file server.key --trusted-ca-file ca.crt --client-cert-auth"
CLIENT_FLAGS = "--cacert ca.crt --cert client.crt --key client.key"


def guide_block(words: str) -> CodeBlock:
    """Return the block of the manual's section on load balancing that contains these words."""
    blocks = [
        block for heading in ("HAProxy", "Encrypted connections") for block in code_blocks(DOCS / "hrana.md", heading)
    ]
    (found,) = (block for block in blocks if words in block.text)
    return found


class Balancer:
    """HAProxy on the fourth machine."""

    def __init__(self, machines: Machines) -> None:
        self.machine = machines.all[3]
        self._socket = self.machine.folder / "master"

    def start(self, config: str) -> None:
        """Start HAProxy, with a control socket in addition to this configuration."""
        (self.machine.folder / "haproxy.cfg").write_text(config)
        self.machine.serve(f"PATH=$PATH:/usr/sbin exec haproxy -W -db -S {self._socket} -f haproxy.cfg")
        self.machine.wait_for(b"Loading success")
        eventually(self._has_worker, "HAProxy's worker process", TIMEOUT_S, 0.1)

    def _has_worker(self) -> bool:
        try:
            return "svname" in self._command("show stat")
        except ConnectionError:
            return False

    def wait_up(self, members: Collection[int] = MEMBERS) -> None:
        """Wait until these members have passed their latest check, and HAProxy avoids the others."""

        def is_settled() -> bool:
            rows = {row["svname"]: row for row in csv.DictReader(self._command("show stat").splitlines())}
            states = [(rows[f"n{number}"], number in members) for number in MEMBERS]
            return all(
                row["status"] == "UP" and "L7OK" in row["check_status"] if is_up else row["status"] == "DOWN"
                for row, is_up in states
            )

        eventually(is_settled, f"the members {members} in HAProxy", TIMEOUT_S, 0.1)

    def route_to(self, members: Collection[int]) -> None:
        """Send new requests only to these members."""
        for number in MEMBERS:
            assert not self._command(f"set server members/n{number} weight {int(number in members)}").strip()

    def _command(self, line: str) -> str:
        with socket.socket(socket.AF_UNIX) as control:
            control.settimeout(TIMEOUT_S)
            control.connect(str(self._socket))
            control.sendall(f"@1 {line}\n".encode())
            control.shutdown(socket.SHUT_WR)
            with control.makefile() as response:
                return response.read()


class Deployment:
    """The members and the balancer, with the database ``app``.

    A secure deployment follows docs/hrana.md: clients use TLS and a bearer token, and the
    members require a client certificate from HAProxy. Any other allows anonymous clients.
    """

    def __init__(self, machines: Machines, *, secure: bool) -> None:
        self.machines = machines
        self.balancer = Balancer(machines)
        self._secure = secure
        self._scheme = "https" if secure else "http"
        self.origin = f"{self._scheme}://10.0.0.4:2379"
        self.environment = {"DATABASE_URL": f"{self.origin}/hrana/app/"}

    def start(self) -> None:
        """Start everything, and complete ``environment`` with the credentials."""
        if self._secure:
            create_certificates(self.machines)
        for number in MEMBERS:
            write_secrets(self.machines.all[number - 1])
            self.machines.all[number - 1].serve(self._member_command(number))
        for number in MEMBERS:
            self.machines.all[number - 1].wait_for()
        self.admin("dqlite-py sql app --create -c 'SELECT 1'")
        self.balancer.start(self._secure_config() if self._secure else CONFIG.read_text())
        self.balancer.wait_up()

    def _member_command(self, number: int) -> str:
        command = member_command(number, TLS_FLAGS if self._secure else ANONYMOUS)
        command = command.replace("http://0.0.0.0", f"{self._scheme}://0.0.0.0")
        return f"echo $$ > pid; exec {command}"

    def _secure_config(self) -> str:
        """Create the users and certificates, and return the configuration with TLS."""
        first = self.machines.all[0]
        for command in (
            "user add root:SECRET",
            "role add app",
            "role grant-permission app readwrite dqlite/sql/app",
            "user add app --no-password",
            "user grant-role app app",
            "auth enable",
        ):
            self.admin(f"etcdctl {command}")
        self.environment["DATABASE_TOKEN"] = self.admin("dqlite-py bearer-token issue app --user root:SECRET").strip()
        authority = str(first.folder / "ca.crt")
        self.environment |= {"NODE_EXTRA_CA_CERTS": authority, "SSL_CERT_FILE": authority}
        openssl = next(block.text for block in code_blocks(DOCS / "tls.md") if "sign() {" in block.text)
        sign = openssl[openssl.index("sign() {") : openssl.index("for host")]
        assert first.run(f"{sign}\nsign site IP:10.0.0.4 && sign haproxy DNS:haproxy").returncode == 0
        for name in ("site", "haproxy"):
            pair = [(first.folder / f"{name}.{kind}").read_text() for kind in ("crt", "key")]
            (self.balancer.machine.folder / f"{name}.pem").write_text("".join(pair))
        config = CONFIG.read_text()
        for line in guide_block("ssl crt").text.replace("/etc/haproxy/", "").splitlines():
            config, count = re.subn(rf"(?m)^ +{line.split()[0]} .*$", f"    {line}", config)
            assert count == 1, line
        return config

    def admin(self, command: str) -> str:
        """Run ``dqlite-py`` or ``etcdctl`` against the first member, and return its output."""
        flags = f"--endpoints {self._scheme}://10.0.0.1:2379 {CLIENT_FLAGS if self._secure else ''}"
        done = self.machines.all[0].run(f"{command} {flags}")
        assert done.returncode == 0, done
        return done.stdout

    def get(self, path: str, *options: str, authorized: bool = True) -> str:
        """Request a path through the balancer with curl, and return the output."""
        words = ["curl", "-sS", *options, f"{self.origin}{path}"]
        if self._secure:
            words += ["--cacert", "ca.crt"]
            words += ["-H", f"Authorization: Bearer {self.environment['DATABASE_TOKEN']}"] if authorized else []
        return self.balancer.machine.run(shlex.join(words)).stdout

    def rows(self, query: str) -> list[list[Any]]:
        """Return the rows of a linearizable query, read through rqlite's API."""
        response = self.get("/db/query?database=app&level=linearizable", "-d", json.dumps([query]))
        (result,) = json.loads(response)["results"]
        assert "error" not in result, result
        return result.get("values", [])

    def leader(self) -> int:
        """Return the number of the leader, once all three members are ready."""
        self.balancer.wait_up()

        def leading() -> int:
            return next((number for number in MEMBERS if self.metric(number, "etcd_server_is_leader")), 0)

        return eventually(leading, "a leader", TIMEOUT_S, 0.1)

    def metric(self, number: int, name: str) -> float:
        """Return a member's current value of a metric without labels."""
        metrics = self.machines.all[number - 1].run("curl -s localhost:2381/metrics").stdout
        (value,) = re.findall(rf"^{name} (.*)$", metrics, re.MULTILINE)
        return float(value)

    @contextmanager
    def paused(self, members: Collection[int]) -> Iterator[None]:
        """Suspend these members. Their kernels still receive data for them."""
        pids = [int((self.machines.all[number - 1].folder / "pid").read_text()) for number in members]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)

    def kill(self, number: int) -> None:
        """Kill a member with SIGKILL."""
        self.machines.all[number - 1].die()

    def restart(self, number: int) -> None:
        """Start a killed member, and wait until the balancer uses it."""
        self.machines.all[number - 1].serve(self._member_command(number))
        self.machines.all[number - 1].wait_for()
        self.balancer.wait_up()
