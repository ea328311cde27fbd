"""A benchmark of moving a gigabyte in and out of three servers, and its effect on latency.

Half of the data is etcd keys imported from a k3s database, and half is an SQL database. During
every step two etcd clients continuously put and read a small key, and should be barely affected.
"""

from __future__ import annotations

import random
import shutil
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from bench.report import Result
from dqlite_py.pb import rpc_pb2
from dqlite_py.transfer.kine_sqlite import CREATE_TABLE_SQL, INDEXES
from harness.etcd_client import EtcdClient, RpcFailed
from harness.memory import peak_bytes, reset_peak
from harness.processes import Cluster, ServerProcess
from harness.products import Options

PROGRAM: Final = str(Path(sys.executable).with_name("dqlite-py"))
MAX_LATENCY_MS: Final = 100  # target for the latency of concurrent requests
KEY_BYTES: Final = 1900  # the size of a Kubernetes object; two fit into a page
ROW_BYTES: Final = 1000
PROBE_INTERVAL_S: Final = 0.005  # pause between two calls of a probe
STEP_TIMEOUT_S: Final = 1200.0
QUIET_S: Final = 3.0
STDERR_TAIL_BYTES: Final = 300  # how much of the end of standard error is shown


# --- input data -----------------------------------------------------------------------------------
def make_state_db(path: Path, size_bytes: int) -> None:
    """Write a k3s database of about ``size_bytes``, with values that compress to half."""
    rng = random.Random(1)

    def rows() -> Iterator[tuple[Any, ...]]:
        for number in range(1, size_bytes // KEY_BYTES + 1):
            value = rng.randbytes(KEY_BYTES // 2).hex().encode()
            yield number, f"/registry/pods/default/{number}", 1, 0, 0, 0, 0, value, b""

    with closing(sqlite3.connect(path)) as connection:
        connection.execute(CREATE_TABLE_SQL)
        connection.executemany(f"INSERT INTO kine VALUES ({','.join('?' * 9)})", rows())
        for index in INDEXES:
            connection.execute(f"CREATE {index}")
        connection.commit()


def make_dump(path: Path, size_bytes: int) -> int:
    """Write an sqlite3 dump of about ``size_bytes`` and return its number of rows."""
    rng, count = random.Random(2), size_bytes // ROW_BYTES
    with path.open("w") as file:
        file.write("BEGIN TRANSACTION;\n")
        file.write("CREATE TABLE item(id INTEGER PRIMARY KEY, n, gone, body);\n")
        for number in range(count):
            body = rng.randbytes(ROW_BYTES // 2 - 20).hex()
            file.write(f"INSERT INTO item VALUES({number},{number * 7919},'gone','{body}');\n")
        file.write("COMMIT;\n")
    return count


# --- latency probes -------------------------------------------------------------------------------
class LatencyProbes:
    """Two threads that put and read a key on separate connections and record the latencies."""

    def __init__(self, server: ServerProcess) -> None:
        self._clients = {kind: EtcdClient(server.address.client) for kind in ("put", "read")}
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(kind,)) for kind in self._clients]
        self.latencies_s: dict[str, list[float]] = {kind: [] for kind in self._clients}
        self.refused: list[str] = []

    def _run(self, kind: str) -> None:
        client = self._clients[kind]
        while not self._stop.wait(PROBE_INTERVAL_S):
            began_s = time.monotonic()
            try:
                if kind == "put":
                    client.put(b"beside", b"value")
                else:
                    client.range(b"beside")
            except RpcFailed as error:
                self.refused.append(f"{kind}: {error}")
            self.latencies_s[kind].append(time.monotonic() - began_s)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the probes until the context exits."""
        for thread in self._threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
            for thread in self._threads:
                thread.join()
            for client in self._clients.values():
                client.close()


def latency_percentiles_ms(taken_s: Sequence[float]) -> dict[str, float]:
    """Return the median, p99 and maximum of the latencies, in milliseconds."""
    ordered = sorted(taken_s) or [0.0]
    places = {"p50": len(ordered) // 2, "p99": len(ordered) * 99 // 100, "slowest": -1}
    return {name: round(1000 * ordered[place], 1) for name, place in places.items()}


# --- steps ----------------------------------------------------------------------------------------
class StepRunner:
    """Runs the steps of the benchmark and records the time, memory and latencies of each."""

    def __init__(self, cluster: Cluster, results: Result, log: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._results = results
        self._log = log
        self.probes: LatencyProbes | None = None

    def command(self, name: str, *words: str, stdin: Path | None = None) -> None:
        """Run a ``dqlite-py`` command to completion as one measured step."""
        with self.step(name) as row, open(stdin or "/dev/null", "rb") as source:
            process = subprocess.Popen(
                [PROGRAM, *words], stdin=source, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
            )
            try:
                row["command_mb"] = wait_for_peak_mib(process)
            finally:
                process.kill()
                _, error_output = process.communicate()
            if process.returncode:
                text = error_output.decode(errors="replace").strip()[-STDERR_TAIL_BYTES:]
                self._results["failed"].append(f"{name}: {text}")

    @contextmanager
    def step(self, name: str) -> Iterator[Result]:
        """Measure the body of the ``with`` block as one step; the caller may add to the yielded
        row.
        """
        for server in self._cluster.running():
            reset_peak(server.pid)
        others = self.probes
        before = {kind: len(found) for kind, found in others.latencies_s.items()} if others else {}
        refused = len(others.refused) if others else 0
        row: Result = {"step": name, "command_mb": 0}
        began_s = time.monotonic()
        yield row
        row["taken_s"] = round(time.monotonic() - began_s, 1)
        row["server_mb"] = [peak_bytes(one.pid) >> 20 for one in self._cluster.running()]
        if others:
            row |= {kind: latency_percentiles_ms(others.latencies_s[kind][start:]) for kind, start in before.items()}
            self._results["failed"] += [f"{name}: {one}" for one in others.refused[refused:]]
        self._results["steps"].append(row)
        self._log(str(row))


def wait_for_peak_mib(process: subprocess.Popen[bytes]) -> int:
    """Wait for a process and return its peak memory in MiB. A last-moment peak may be missed."""
    max_bytes, deadline_s = 0, time.monotonic() + STEP_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline_s:
        with suppress(OSError, StopIteration):  # the process has just exited
            max_bytes = peak_bytes(process.pid)
        with suppress(subprocess.TimeoutExpired):
            process.wait(0.05)
    return max_bytes >> 20


def measure(size_bytes: int, results: Result, log: Callable[[str], None], elsewhere: Path | None = None) -> None:
    """Run all steps with ``size_bytes`` of data, and add ``steps`` and ``failed`` to ``results``.

    The second and third server keep their data in ``elsewhere``, to imitate separate machines.
    """
    results |= {"steps": [], "failed": []}
    began_s = time.monotonic()
    with (
        TemporaryDirectory(prefix="dqlite-transfers-") as name,
        TemporaryDirectory(prefix="dqlite-transfers-", dir=elsewhere) as others,
    ):
        _measure(size_bytes, results, log, Path(name), Path(others))
    results["took_s"] = round(time.monotonic() - began_s)


def _measure(size_bytes: int, results: Result, log: Callable[[str], None], directory: Path, others: Path) -> None:
    state_db, dump = directory / "state.db", directory / "dump.sql"
    make_state_db(state_db, size_bytes // 2)
    results["rows"] = make_dump(dump, size_bytes // 2)
    # Long timeouts, because all members share one machine.
    options = Options(heartbeat_ms=300, election_ms=3000, extra=("--sql-statement-timeout=30m",))
    with Cluster(size=3, directory=directory / "cluster", options=options) as cluster:
        runner = StepRunner(cluster, results, log)
        snapshot = directory / "k3s.zip"
        runner.command("import from k3s", "import", "kine", str(state_db), str(snapshot))
        first, *more = cluster.members
        cluster.directory.mkdir()
        for server in more:
            (others / server.address.name).mkdir()
            server.address.directory.symlink_to(others / server.address.name)
        with runner.step("restore as a new cluster"):
            first.start(command=[*first.command, f"--restore={snapshot}"])
        runner.probes = LatencyProbes(first)
        with runner.probes.running():
            with runner.step("nothing else"):
                time.sleep(QUIET_S)
            with runner.step("two servers join"):
                for server in more:
                    server.start(wait=False)
                for server in more:
                    server.wait_ready()
                cluster.wait_voters(STEP_TIMEOUT_S)
            _run_cluster_steps(runner, cluster, directory, dump)


def _run_cluster_steps(runner: StepRunner, cluster: Cluster, directory: Path, dump: Path) -> None:
    """Run the steps that need all three servers."""
    first, *_, last = cluster.members
    at, saved = f"--endpoints={first.address.client}", str(directory / "saved.zip")

    def migrate(what: str, sql: str) -> None:
        runner.command(f"migration: {what}", "sql", "shop", at, "-c", sql)

    runner.command("import of SQL", "sql", "shop", "--create", at, stdin=dump)
    runner.command("save", "snapshot", "save", saved, at)
    with runner.step("a server that lost its disk joins"):
        last.kill()
        _remove_member(first, last)
        shutil.rmtree(last.address.data_dir)
        last.start()
        cluster.wait_voters(STEP_TIMEOUT_S)
    migrate("a column dropped", "ALTER TABLE item DROP COLUMN gone")
    migrate("an index made", "CREATE INDEX item_n ON item(n)")
    back = ("snapshot", "restore", saved)
    runner.command("restore of the SQL database", *back, "--database=shop", at)
    runner.command("restore without a server", *back, f"--data-dir={directory / 'restored'}")


def _remove_member(survivor: ServerProcess, lost: ServerProcess) -> None:
    """Remove a lost member from the cluster."""
    members = survivor.client.members().members
    number = next(one.ID for one in members if one.name == lost.name)
    survivor.client.call(rpc_pb2.MemberRemoveRequest(ID=number))


# --- the report -----------------------------------------------------------------------------------
def markdown(results: Result) -> str:
    """Format the results as a Markdown report."""
    took = f" It took {results['took_s']} s." if "took_s" in results else ""
    lines = [
        f"# Bulk transfers, {results['when']}",
        "",
        f"`{results['command']}` on {results['machine']}: {results['settings']}.{took}",
        "",
        "| | s | MB, command | MB, each server | put: p50, p99, slowest ms | read |",
        "|---|---:|---:|---|---|---|",
    ]
    for row in results.get("steps", ()):
        waited = [
            ", ".join(f"{one:g}" for one in row[kind].values()) if kind in row else "-" for kind in ("put", "read")
        ]
        servers = ", ".join(map(str, row["server_mb"])) or "-"
        cells = [row["step"], f"{row['taken_s']:g}", f"{row['command_mb'] or '-'}", servers]
        lines.append(f"| {' | '.join([*cells, *waited])} |")
    if results["failed"]:
        lines += ["", "## Failures", "", *(f"- {line}" for line in results["failed"])]
    return "\n".join(lines) + "\n"
