"""Six unmodified libSQL clients on three members whose leader is killed.

Each client runs the ledger of programs/README.md with one URL, which leads to HAProxy, and with
TLS and a bearer token. The program is never restarted, so its client must recover by itself.
"""

from __future__ import annotations

import itertools
import shlex
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random

import pytest

from harness.machines import Machine, Machines
from harness.processes import WaitTimeout, eventually
from tests.interop.libsql_clients.deployment import MEMBERS, TIMEOUT_S, Deployment
from tests.interop.libsql_clients.projects import ENVIRONMENT, create_project

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.timeout(3600)]

PROGRAMS = Path(__file__).with_name("programs")
TSX = "exec node --import tsx"
# The language of each client, and the shell command that builds and starts its program.
CLIENTS = {
    "libsql-client": ("javascript", f"{TSX} with-client.ts"),
    "drizzle": ("javascript", f"{TSX} with-drizzle.ts"),
    "prisma": ("javascript", f"npx prisma generate --no-hints --schema ledger.prisma >&2 && {TSX} with-prisma.ts"),
    "gorm": ("go", "go build -o ledger . && exec ./ledger"),
    "rust": ("rust", "exec cargo run --quiet --locked"),
    "python": ("python", "exec python with_libsql.py"),
}
KILLS_UNDER_LOAD = 2
MAX_ATTEMPTS = 5
LOG_BYTES = "etcd_disk_wal_write_bytes_total"
ACCOUNT_SCHEMA_ROW = "SELECT rowid FROM sqlite_schema WHERE name = 'account'"  # a rebuild changes it
WRITES_AFTER_KILL = 10
PARTS = {"transaction": ["first", "nested"], "entry 1": ["single"]}


class Ledger:
    """A running program, and the record of the writes that it was sent."""

    def __init__(self, process: subprocess.Popen[str], log: Path) -> None:
        self._process = process
        self._log = log
        self._numbers = itertools.count(1)
        self.acknowledged: dict[int, list[str]] = {}
        self.uncertain: dict[int, list[str]] = {}

    def send(self, line: str) -> str:
        """Send a line, and return the response."""
        print(line, file=self._process.stdin, flush=True)
        assert self._process.stdout is not None
        response = self._process.stdout.readline().strip()
        assert response, f"the program ended at {line!r}:\n{self._log.read_text()}"
        if response.startswith("error"):
            print(f"{line}: {response[:400]}")
        return response

    def begin(self) -> int:
        """Leave a transaction open after its first write, and return its number."""
        number = next(self._numbers)
        assert self.send(f"transaction {number}") == "open"
        return number

    def write(self, command: str, before_last_line: Callable[[], object] = lambda: None) -> bool:
        """Run one of the writes in PARTS, and return whether it was acknowledged."""
        number = next(self._numbers)
        line = f"{command} {number}"
        if command == "transaction":
            if self.send(line) != "open":
                return False  # no commit was sent
            line = "commit"
        before_last_line()
        response = self.send(line)
        if response == "ok":
            self.acknowledged[number] = PARTS[command]
        elif "TRANSACTION_LOST" not in response:
            self.uncertain[number] = PARTS[command]
        return response == "ok"

    def write_both(self) -> None:
        """Run both kinds of write, which must succeed."""
        assert all(self.write(command) for command in PARTS)

    def verify(self, deployment: Deployment) -> set[int]:
        """Check that acknowledged writes exist once, uncertain ones at most once, and no others.

        Return the numbers of the stored writes.
        """
        stored: dict[int, list[str]] = {}
        for number, part in deployment.rows("SELECT number, part FROM entry ORDER BY id"):
            stored.setdefault(number, []).append(part)
        assert stored == self.acknowledged | {
            number: parts for number, parts in self.uncertain.items() if number in stored
        }
        assert self.send("balance") == f"ok {Counter(itertools.chain(*stored.values()))['first']}"
        return {*stored}


@contextmanager
def running(client: str, machine: Machine, environment: dict[str, str]) -> Iterator[Ledger]:
    language, command = CLIENTS[client]
    create_project(language, machine.folder)
    for sources in (language, "migrations"):
        shutil.copytree(PROGRAMS / sources, machine.folder, dirs_exist_ok=True, copy_function=shutil.copy)
    exports = shlex.join(f"{name}={value}" for name, value in (ENVIRONMENT | environment).items())
    with machine.spawn(f"export {exports}; exec 2>errors; {command}") as process:
        try:
            yield Ledger(process, machine.folder / "errors")
        finally:
            process.kill()


def check_constraints_and_rollback(ledger: Ledger) -> None:
    assert "UNIQUE constraint failed: account.name" in ledger.send("account ann")
    assert "FOREIGN KEY constraint failed" in ledger.send("entry 99 0")
    ledger.begin()
    assert ledger.send("rollback").endswith("rolled back")
    ledger.write_both()


def kill_leader_in_transaction(ledger: Ledger, deployment: Deployment, *, began_on_leader: bool) -> None:
    """A transaction survives unless the member on which it began is the one that is killed."""
    leader = deployment.leader()
    deployment.balancer.route_to([leader if began_on_leader else leader % len(MEMBERS) + 1])
    ledger.write_both()  # a client that keeps its stream open between statements now has a new one
    number = ledger.begin()
    deployment.balancer.route_to(MEMBERS)
    deployment.kill(leader)
    response = ledger.send("commit")
    if began_on_leader:
        assert response.startswith("error")
    else:
        assert response == "ok"
        ledger.acknowledged[number] = PARTS["transaction"]
    ledger.write_both()
    ledger.verify(deployment)
    deployment.restart(leader)


def kill_leader_in_commit(ledger: Ledger, deployment: Deployment, command: str) -> bool:
    """Kill the leader after it has sent a write to its followers, but before they have responded.

    Return whether the write was committed although the client got an error. A client or balancer
    that retried would then have doubled it.
    """
    leader = deployment.leader()
    deployment.balancer.route_to([leader])
    ledger.write_both()
    known = {*ledger.uncertain}

    def kill(logged_bytes: float) -> None:
        with pause:
            with suppress(WaitTimeout):  # a slow client has missed the leader's last moment
                eventually(lambda: deployment.metric(leader, LOG_BYTES) > logged_bytes, "a log entry", 5.0)
            deployment.balancer.route_to(MEMBERS)
            deployment.kill(leader)

    def pause_followers() -> None:
        logged_bytes = deployment.metric(leader, LOG_BYTES)
        pause.enter_context(deployment.paused({*MEMBERS} - {leader}))
        kills.append(pool.submit(kill, logged_bytes))

    pause, kills = ExitStack(), []
    with ThreadPoolExecutor(1) as pool:
        ledger.write(command, pause_followers)
        kills[0].result()
    ledger.write_both()
    deployment.restart(leader)
    return bool(ledger.verify(deployment) & ledger.uncertain.keys() - known)


def kill_leader_under_load(ledger: Ledger, deployment: Deployment, random: Random) -> None:
    leader = deployment.leader()
    kill_at = len(ledger.acknowledged) + random.randint(3, 10)

    def kill() -> int:
        eventually(lambda: len(ledger.acknowledged) >= kill_at, "writes before the kill", TIMEOUT_S)
        deployment.kill(leader)
        return len(ledger.acknowledged)

    def write() -> bool:
        ledger.write(random.choice(list(PARTS)))
        return killed.done() and len(ledger.acknowledged) >= killed.result() + WRITES_AFTER_KILL

    with ThreadPoolExecutor(1) as pool:
        killed = pool.submit(kill)
        eventually(write, "writes after the kill", TIMEOUT_S, poll_s=0)
    deployment.restart(leader)
    ledger.verify(deployment)


@pytest.mark.parametrize("client", CLIENTS)
def test_no_acknowledged_write_is_lost_or_doubled(machines: Machines, client: str) -> None:
    deployment = Deployment(machines, secure=True)
    deployment.start()
    with running(client, machines.all[4], deployment.environment) as ledger:
        assert ledger.send("migrate 1") == "ok"
        assert ledger.send("account ann") == "ok 1"
        check_constraints_and_rollback(ledger)
        kill_leader_in_transaction(ledger, deployment, began_on_leader=False)
        kill_leader_in_transaction(ledger, deployment, began_on_leader=True)
        for command in PARTS:
            assert any(kill_leader_in_commit(ledger, deployment, command) for _ in range(MAX_ATTEMPTS))

        leader, old_table = deployment.leader(), deployment.rows(ACCOUNT_SCHEMA_ROW)
        # HAProxy must not repeat a request that fails on an open connection to the killed member.
        deployment.balancer.route_to({*MEMBERS} - {leader})
        ledger.write_both()
        deployment.kill(leader)
        assert ledger.send("migrate 2") == "ok"
        assert deployment.rows("SELECT name, note FROM account") == [["ann", ""]]
        assert deployment.rows(ACCOUNT_SCHEMA_ROW) != old_table
        deployment.restart(leader)
        deployment.balancer.route_to(MEMBERS)
        ledger.verify(deployment)

        random = Random(client)
        for _ in range(KILLS_UNDER_LOAD):
            kill_leader_under_load(ledger, deployment, random)
        check_constraints_and_rollback(ledger)
        ledger.verify(deployment)
        print(f"{len(ledger.acknowledged)} acknowledged, {len(ledger.uncertain)} uncertain")
