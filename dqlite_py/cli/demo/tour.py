"""``dqlite-py demo``: starts three local servers and demonstrates their features step by step."""

from __future__ import annotations

import secrets
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TypeVar

import click
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from dqlite_py.admin.remote.rpc import ServerCallFailed
from dqlite_py.cli.demo.cluster import (
    LOAD_KEY_PREFIX,
    POLL_INTERVAL_S,
    TOTAL_PUTS,
    WRITER_COUNT,
    DemoCluster,
    DemoFailed,
    DemoServer,
    LoadResult,
    WriteLoad,
    allocate_layouts,
    server_command,
)
from dqlite_py.cli.output import table_lines
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.pb import admin_pb2, rpc_pb2

SERVER_NAMES = ("n1", "n2", "n3")


@click.command("demo", cls=SuggestingCommand)
@click.option("--keep", is_flag=True, help="Leave the servers running, and print how to use and stop them.")
def command(keep: bool) -> None:
    """Start three local servers and demonstrate a failover.

    The demo exercises keys, watches, leases and transactions. It then kills the leader under load,
    and checks that no acknowledged write is lost. It exits with code 1 if a check fails.

    The servers listen only on 127.0.0.1, and store their data in a temporary directory.
    """
    console = Console()
    directory = Path(tempfile.mkdtemp(prefix="dqlite-py-demo-"))
    token = ClusterToken.generate(secrets.token_bytes)
    cluster = DemoCluster(allocate_layouts(directory, SERVER_NAMES), partial(server_command, token.text))
    began_s = time.monotonic()
    try:
        DemoTour(cluster, console).run()
    except BaseException as error:
        cluster.stop_all()
        if isinstance(error, DemoFailed):
            console.print("\n[bold red]FAILED.[/] The servers' logs are in", escape(str(directory)))
        else:
            shutil.rmtree(directory, ignore_errors=True)
        raise
    console.print(f"\n[bold green]All checks passed[/] in {time.monotonic() - began_s:.1f} s.")
    if keep:
        print_usage_hints(cluster, console, directory)
        return
    codes = cluster.stop_all()
    unclean = ", ".join(f"{name} exited with {code}" for name, code in codes.items() if code != 0)
    if unclean:
        raise DemoFailed(f"servers did not stop cleanly: {unclean}. Their logs are in {directory}")
    shutil.rmtree(directory)
    console.print("The servers were stopped and their data removed.")


def print_usage_hints(cluster: DemoCluster, console: Console, directory: Path) -> None:
    """Print how to use, stop and remove the servers that were left running."""
    endpoints = ",".join(process.layout.client_address for process in cluster.processes)
    pids = " ".join(str(process.pid) for process in cluster.running)
    for line in (
        f"The servers are still running. Their data and logs are in {directory}",
        f"  status: dqlite-py status --endpoints {endpoints}",
        f"  use:    etcdctl --endpoints {endpoints} get --prefix demo/",
        f"  stop:   kill {pids}",
        f"  remove: rm -r {directory}",
    ):
        console.print(line, highlight=False, markup=False, soft_wrap=True)


# --- the steps; each prints what it does and raises DemoFailed on an unexpected result ------------
T = TypeVar("T")

WAIT_TIMEOUT_S = 30.0
LEASE_TTL_S = 2
STEP_INDENT = 3  # columns before a step's output


class DemoTour:
    """Runs the demo's steps against one cluster, and prints them to ``console``."""

    def __init__(self, cluster: DemoCluster, console: Console, *, checks_files: bool = True) -> None:
        self._cluster = cluster
        self._console = console
        self._checks_files = checks_files  # whether the servers support Admin.Check
        self._step = 0

    def run(self) -> None:
        """Run all steps. Raises DemoFailed at the first one that fails."""
        self.start_servers()
        self.write_and_read_across_servers()
        self.watch_across_servers()
        self.let_a_lease_expire()
        self.race_two_transactions()
        dead, outcome = self.kill_the_leader_while_writing()
        self.verify_on_survivors(outcome)
        self.restart_killed_server(dead, outcome)
        self.verify_kv_hashes_match()
        if self._checks_files:
            self.verify_database_files_match()

    def start_servers(self) -> None:
        """Start all servers and wait until all are voters."""
        with self._step_section("Start three servers; the second and third join by URL and token"):
            began_s = time.monotonic()
            for process in self._cluster.processes:
                process.start()
            for process in self._cluster.processes:
                process.wait_ready()
            first = self._cluster.processes[0].client
            wanted = len(self._cluster.processes)
            members = wait_until(
                "all servers are voting members",
                lambda: [one for one in first.members() if not one.isLearner],
                lambda voters: len(voters) == wanted,
            )
            leader = wait_until("a leader is elected", self._cluster.leader, bool)
            rows = [
                {
                    "member": member.name,
                    "id": f"{member.ID:x}",
                    "client_url": list(member.clientURLs),
                    "role": "leader" if leader and leader.name == member.name else "follower",
                }
                for member in members
            ]
            for line in table_lines(rows, self._console.width - STEP_INDENT):
                self._print(line)
            self._print(f"all three are voters after {time.monotonic() - began_s:.1f} s")

    def write_and_read_across_servers(self) -> None:
        """Put a key through one server and read it through the other two."""
        with self._step_section("Write a key on one server and read it on the others"):
            writer, *readers = self._cluster.processes
            writer.client.put("demo/greeting", "hello")
            self._print(f"{writer.name}: put demo/greeting = hello")
            for reader in readers:
                value = reader.client.get("demo/greeting")
                self._print(f"{reader.name}: get demo/greeting -> {value}")
                expect(value == "hello", f"{reader.name} did not return the key that was written")

    def watch_across_servers(self) -> None:
        """Watch a prefix on the third server while writing to it through the first two."""
        with self._step_section("Watch a prefix on one server while writing through the others"):
            first, second, third = self._cluster.processes
            watch = third.client.watch("demo/watched/", 3)
            first.client.put("demo/watched/a", "1")
            second.client.put("demo/watched/a", "2")
            first.client.call(rpc_pb2.DeleteRangeRequest(key=b"demo/watched/a"))
            seen = []
            for event in watch:
                kind = "DELETE" if event.type else "PUT"
                seen.append((kind, event.kv.value.decode()))
                self._print(
                    f"{third.name}: revision {event.kv.mod_revision} {kind} "
                    f"{event.kv.key.decode()} {event.kv.value.decode()}"
                )
            expect(seen == [("PUT", "1"), ("PUT", "2"), ("DELETE", "")], "the watch events do not match the writes")

    def let_a_lease_expire(self) -> None:
        """Attach a key to a lease and wait until the key expires."""
        with self._step_section(f"Attach a key to a {LEASE_TTL_S} s lease and wait for it to expire"):
            first, second, _ = self._cluster.processes
            watch = second.client.watch("demo/leased", 2)
            granted_s = time.monotonic()
            lease = first.client.call(rpc_pb2.LeaseGrantRequest(TTL=LEASE_TTL_S)).ID
            first.client.put("demo/leased", "for a while", lease)
            self._print(f"{first.name}: put demo/leased with lease {lease:x}")
            kinds = [event.type for event in watch]
            lived_s = time.monotonic() - granted_s
            self._print(f"{second.name}: key deleted after {lived_s:.1f} s")
            expect(kinds == [0, 1], "the watch did not see a put and a delete")
            expect(lived_s >= LEASE_TTL_S, "the lease expired too early")
            expect(second.client.get("demo/leased") is None, "the key still exists after its lease expired")

    def race_two_transactions(self) -> None:
        """Run the same compare-and-swap on two servers concurrently; exactly one must succeed."""
        with self._step_section("Run the same compare-and-swap on two servers; exactly one must succeed"):
            contenders = self._cluster.processes[:2]
            contenders[0].client.put("demo/lock", "free")
            won: dict[str, bool] = {}

            def contend(process: DemoServer) -> None:
                won[process.name] = process.client.compare_and_swap("demo/lock", "free", process.name)

            threads = [threading.Thread(target=contend, args=[one]) for one in contenders]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            for name in sorted(won):
                self._print(f"{name}: {'succeeded' if won[name] else 'failed, as expected'}")
            holder = self._cluster.processes[2].client.get("demo/lock")
            self._print(f"{self._cluster.processes[2].name}: get demo/lock -> {holder}")
            winners = [name for name, success in won.items() if success]
            expect(len(won) == 2, "a transaction got no response")
            expect(
                [holder] == winners,
                f"the lock is held by {holder or 'no server'}, but the swap succeeded on "
                f"{', '.join(winners) or 'no server'}",
            )

    def kill_the_leader_while_writing(self) -> tuple[DemoServer, LoadResult]:
        """Kill the leader during a write load. Return the killed server and the load's result."""
        with self._step_section(f"Kill the leader with SIGKILL while {WRITER_COUNT} clients are writing"):
            leader = wait_until("a leader is known", self._cluster.leader, bool)
            assert leader is not None
            with progress_bar(self._console) as advance:
                targets = [process.layout.client_address for process in self._cluster.processes]
                outcome = WriteLoad(targets, advance).run(leader.kill)
            expect(outcome.recovered_s > 0, "no write was acknowledged after the kill")
            successor = wait_until("a new leader is elected", self._cluster.leader, bool)
            assert successor is not None
            self._print(
                f"{len(outcome.acknowledged)} puts acknowledged ({outcome.puts_per_s:.0f}/s), "
                f"{outcome.unknown_outcomes} with an unknown outcome"
            )
            self._print(
                f"killed the leader {leader.name}; the new leader is {successor.name}; writes paused for "
                f"{outcome.failover_pause_s:.2f} s"
            )
        return leader, outcome

    def verify_on_survivors(self, outcome: LoadResult) -> None:
        """Check that every running server has every acknowledged put."""
        with self._step_section("Check that both survivors have every acknowledged put"):
            for process in self._cluster.running:
                self._verify(process, outcome, local=False)

    def restart_killed_server(self, dead: DemoServer, outcome: LoadResult) -> None:
        """Restart the killed server with the same command line and watch it catch up."""
        with self._step_section(f"Restart {dead.name} with the same command and wait for it to catch up"):
            leader = self._cluster.leader()
            assert leader is not None
            goal = leader.client.status().raftAppliedIndex
            began_s = time.monotonic()
            dead.start()
            dead.wait_ready()
            applied = wait_until(
                f"{dead.name} has caught up", lambda: dead.client.status().raftAppliedIndex, lambda index: index >= goal
            )
            self._print(
                f"{dead.name}: applied index {applied} (leader had {goal}) after {time.monotonic() - began_s:.2f} s"
            )
            self._verify(dead, outcome, local=True)

    def verify_kv_hashes_match(self) -> None:
        """Check that all servers return the same HashKV, etcd's hash of all keys and their history."""
        with self._step_section("Compare the hash of all keys and their history across the servers"):
            revision = self._cluster.processes[0].client.put("demo/end", "now").header.revision
            hashes = set()
            for process in self._cluster.processes:
                process.client.get("demo/end")  # linearizable, so the server has applied the put
                response = process.client.call(rpc_pb2.HashKVRequest(revision=revision))
                hashes.add(response.hash)
                self._print(f"{process.name}: hash {response.hash:08x} at revision {revision}")
            expect(len(hashes) == 1, "the hashes differ")

    def verify_database_files_match(self) -> None:
        """Check that the SQLite database files are intact and identical on all servers.

        Each server checkpoints its files first.
        """
        with self._step_section("Run SQLite's integrity check and compare the database files across the servers"):
            request, servers = admin_pb2.CheckRequest(checkpoint=True), self._cluster.processes
            reports = wait_until(
                "all servers have the same files",
                lambda: {one.name: one.client.call(request, timeout_s=30.0) for one in servers},
                lambda found: len({_fingerprint(report) for report in found.values()}) == 1,
            )
            for name, report in reports.items():
                for database in report.databases:
                    self._print(
                        f"{name}: {database.name}: integrity {', '.join(database.integrity)}, "
                        f"{database.page_count} pages, sha256 {database.sha256.hex()[:16]}"
                    )
                    expect(list(database.integrity) == ["ok"], f"{name} has a damaged database")
                expect(len(report.databases) > 0, f"{name} reports no database")

    def _verify(self, process: DemoServer, outcome: LoadResult, *, local: bool) -> None:
        stored = process.client.get_prefix(LOAD_KEY_PREFIX, local=local)
        wrong = [key for key, value in outcome.acknowledged.items() if stored.get(key) != value]
        self._print(
            f"{process.name}: {len(outcome.acknowledged) - len(wrong)} of "
            f"{len(outcome.acknowledged)} acknowledged puts found"
        )
        expect(not wrong, f"{process.name} lost {len(wrong)} puts, starting with {''.join(wrong[:1])}")

    @contextmanager
    def _step_section(self, text: str) -> Iterator[None]:
        self._step += 1
        self._console.print(f"\n[bold]{self._step}. {text}[/bold]", highlight=False)
        try:
            yield
        except ServerCallFailed as error:
            raise DemoFailed(f"a request failed: {error.cause}") from None

    def _print(self, text: str) -> None:
        self._console.print(f"{' ' * STEP_INDENT}{text}", highlight=False, markup=False, soft_wrap=True)


@contextmanager
def progress_bar(console: Console) -> Iterator[Callable[[int], None]]:
    """Show a progress bar of acknowledged puts. Yield a thread-safe function that advances it."""
    columns = TextColumn("   puts"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()
    with Progress(*columns, console=console) as bar:
        task = bar.add_task("puts", total=TOTAL_PUTS)
        yield lambda count: bar.advance(task, count)


def expect(condition: bool, message: str) -> None:
    """Raise DemoFailed with ``message`` unless ``condition`` holds."""
    if not condition:
        raise DemoFailed(message)


def wait_until(description: str, poll: Callable[[], T], is_done: Callable[[T], bool]) -> T:
    """Call ``poll`` repeatedly until ``is_done`` accepts its result, and return that result.

    Raises DemoFailed on timeout, with ``description`` in the message.
    """
    deadline_s = time.monotonic() + WAIT_TIMEOUT_S
    problem = ""
    while True:
        try:
            result = poll()
            if is_done(result):
                return result
            problem = ""
        except ServerCallFailed as error:
            problem = f": {error.cause}"
        if time.monotonic() > deadline_s:
            raise DemoFailed(f"timed out after {WAIT_TIMEOUT_S:g} s waiting until {description}{problem}")
        time.sleep(POLL_INTERVAL_S)


def _fingerprint(report: admin_pb2.CheckResponse) -> tuple[tuple[str, bytes, int], ...]:
    return tuple((one.name, one.sha256, one.page_count) for one in report.databases)
