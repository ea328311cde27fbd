"""Benchmarks of SQL over HTTP: a client for ``bench.sql``, and a comparison with etcd's puts.

The comparison uses h2load, whose own cost is negligible, so it measures the servers. Three servers
of each product are loaded alternately.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any, NamedTuple

from bench.failures import CannotMeasure
from bench.h2load import GRACE_S, ONE_KEY, parse_h2load_output
from bench.measure import TICKS_PER_S, cpu_s
from bench.products import build_etcd
from bench.report import format_cell, ratio_to_peer
from bench.wire import METHODS, VALUE_BYTES, encode_request, with_grpc_prefix
from harness.processes import Cluster
from harness.products import Dqlite, Etcd, Options

LEVELS = {"local": "none", "linearizable": "linearizable"}


class HttpRows:
    """The rows that one statement returned, like a DB-API cursor."""

    def __init__(self, rows: list[list[Any]]) -> None:
        self._rows = rows

    def fetchall(self) -> list[list[Any]]:
        """Return all rows."""
        return self._rows


class HttpSqlConnection:
    """A DB-API-like client on one keep-alive HTTP connection, as rqlite's clients use."""

    def __init__(self, address: str, *, autocommit: int, consistency: str) -> None:
        del autocommit  # each request is a transaction
        self._http = HTTPConnection(address, timeout=60)
        self._read = f"/db/query?level={LEVELS[consistency]}"

    def execute(self, sql: str, values: Sequence[Any] = ()) -> HttpRows:
        """Run one statement."""
        reads = sql.startswith("SELECT")
        (result,) = self._post(self._read if reads else "/db/execute", [[sql, *values]])
        return HttpRows(result.get("values", []))

    def executemany(self, sql: str, rows: Sequence[Sequence[Any]]) -> None:
        """Run one statement for each of the rows, in a single transaction."""
        self._post("/db/execute?transaction", [[sql, *values] for values in rows])

    def _post(self, path: str, statements: Any) -> Any:
        self._http.request("POST", path, json.dumps(statements))
        response = json.loads(self._http.getresponse().read())
        failed = [one["error"] for one in response.get("results", [response]) if "error" in one]
        if failed:
            raise RuntimeError(failed[0])
        return response["results"]

    def close(self) -> None:
        """Close the HTTP connection."""
        self._http.close()

    def __enter__(self) -> HttpSqlConnection:
        return self

    def __exit__(self, _kind: type[BaseException] | None, _error: object, _trace: TracebackType | None) -> None:
        """Do nothing: every request has already been committed."""


@contextmanager
def http_cluster(directory: Path, size: int) -> Iterator[Any]:
    """Start a cluster and yield a function that connects to its leader over HTTP."""
    with Cluster(size=size, directory=directory) as cluster:
        yield partial(HttpSqlConnection, cluster.start().wait_leader().address.client)


# --- comparison with etcd -------------------------------------------------------------------------
PEER = "etcd's puts"
ROWS = 10_000
TEXT = "v" * 100
NOTE = (
    "Values are medians of the rounds, and all requests go to the leader. A ratio is the median of each round's"
    " ratio to etcd's puts. CPU time is the sum over the three servers."
)
STREAMS = ("--clients=1", "--max-concurrent-streams=64")  # 64 requests in flight on one connection
CONNECTIONS = ("--h1", "--clients=64")
GRPC = ("--header=content-type: application/grpc", "--header=te: trailers")
PUT = with_grpc_prefix(encode_request("put", ONE_KEY, os.urandom(VALUE_BYTES)))
SCHEMA = (
    "CREATE TABLE entry (id INTEGER PRIMARY KEY, value TEXT)",
    "CREATE TABLE item (id INTEGER PRIMARY KEY, value TEXT)",
    f"""WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < {ROWS})
    INSERT INTO item SELECT id, '{TEXT}' FROM n""",
)


class HttpLoad(NamedTuple):
    """One request that h2load repeats, with the h2load options for it."""

    path: str
    body: bytes
    options: tuple[str, ...]
    is_etcds: bool = False


def _sql(*statement: Any) -> bytes:
    return json.dumps([statement]).encode()


INSERT = _sql("INSERT INTO entry (value) VALUES (?)", TEXT)
LOADS = {
    PEER: HttpLoad(METHODS["put"], PUT, (*STREAMS, *GRPC), is_etcds=True),
    "our puts": HttpLoad(METHODS["put"], PUT, (*STREAMS, *GRPC)),
    "inserts, 64 connections": HttpLoad("/db/execute", INSERT, CONNECTIONS),
    "inserts, HTTP/2": HttpLoad("/db/execute", INSERT, STREAMS),
    "reads by key, 64 connections": HttpLoad(
        "/db/query?level=none", _sql("SELECT value FROM item WHERE id = ?", 7), CONNECTIONS
    ),
    f"scans of {ROWS:,} rows, 4 connections": HttpLoad(
        "/db/query?level=none", _sql("SELECT * FROM item"), ("--h1", "--clients=4")
    ),
}


def measure(rounds: int, seconds: float, results: dict[str, Any], log: Callable[[str], None]) -> None:
    """Run each load ``rounds`` times, reversing their order every other round."""
    found = results["over_http"] = {title: [] for title in LOADS}
    etcd = Etcd(results["etcd_version"])
    build_etcd(etcd.version)
    quiet = Options(extra=("--warning-unary-request-duration=0s",))
    with ExitStack() as stack:
        body = Path(stack.enter_context(TemporaryDirectory(prefix="dqlite-bench-")), "body")
        clusters = {
            is_etcds: stack.enter_context(cluster).start()
            for is_etcds, cluster in ((False, Cluster(Dqlite(), options=quiet)), (True, Cluster(etcd)))
        }
        leaders = {is_etcds: one.wait_leader() for is_etcds, one in clusters.items()}
        address = leaders[False].address.client
        with closing(HttpSqlConnection(address, autocommit=True, consistency="local")) as connection:
            for statement in SCHEMA:
                connection.execute(statement)
        everyone = [pid for one in clusters.values() for pid in one.pids().values()]
        began_s, others_s = time.monotonic(), _background_cpu_s(everyone)
        for number in range(rounds):
            for title in list(LOADS)[:: -1 if number % 2 else 1]:
                load = LOADS[title]
                body.write_bytes(load.body)
                pids = clusters[load.is_etcds].pids().values()
                address = leaders[load.is_etcds].address.client
                metrics: dict[str, float | None] = {}
                try:
                    metrics |= _run_h2load(address, load, body, seconds, pids)
                except CannotMeasure as error:
                    results["failed"].append(f"{title}, round {number}: {error}")
                found[title].append(metrics)
                log(f"{title}: {metrics}")
        had_s = (time.monotonic() - began_s) * (os.cpu_count() or 1)
        results["others_percent"] = round(100 * (_background_cpu_s(everyone) - others_s) / had_s)


def _background_cpu_s(ours: Iterable[int]) -> float:
    """Return the CPU seconds used by all processes except these and the benchmark itself."""
    ticks = [int(one) for one in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    busy_s = (sum(ticks) - ticks[3] - ticks[4]) / TICKS_PER_S  # without idle and iowait
    return busy_s - sum(map(cpu_s, ours)) - sum(os.times()[:4])


def _run_h2load(address: str, load: HttpLoad, body: Path, seconds: float, pids: Iterable[int]) -> dict[str, float]:
    options = [f"--duration={round(1000 * seconds)}ms", f"--data={body}", *load.options]
    command = ["h2load", *options, f"http://{address}{load.path}"]
    before_s = sum(map(cpu_s, pids))
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=seconds + GRACE_S)
    seen = parse_h2load_output(done.stdout, "")
    if seen.not_2xx or not seen.done:
        raise CannotMeasure(f"{load.path}: {seen.not_2xx} of {seen.done} requests failed")
    return {
        "per_s": round(seen.done / seen.seconds, 1),
        "cpu_us": round(1e6 * (sum(map(cpu_s, pids)) - before_s) / seen.done, 1),
        "mb_per_s": round(seen.response_bytes / seen.seconds / 1e6, 2),
    }


def markdown(results: dict[str, Any]) -> str:
    """Format the results as a Markdown report."""
    lines = [
        f"# SQL over HTTP, compared with puts to etcd {results['etcd_version']}, {results['when']}",
        "",
        f"`{results['command']}` on {results['machine']}: {results['settings']}.",
        NOTE,
        "",
        "| workload | requests/s | ratio | CPU µs per request | ratio | response MB/s |",
        "|---|---:|---:|---:|---:|---:|",
    ]
    if "others_percent" in results:
        lines[3] += f" Other processes took {results['others_percent']} % of the CPU time."
    peer = results["over_http"][PEER]
    for title, rounds in results["over_http"].items():
        cells = [title]
        for name, digits in (("per_s", 0), ("cpu_us", 0)):
            own, theirs = ([one.get(name) for one in each] for each in (rounds, peer))
            ratio = ratio_to_peer(own, theirs)
            cells += [format_cell(own, digits), "-" if ratio is None else f"{ratio:.2f}"]
        lines.append(f"| {' | '.join(cells)} | {format_cell([one.get('mb_per_s') for one in rounds], 1)} |")
    if results["failed"]:
        lines += ["", "## Failures", "", *(f"- {line}" for line in results["failed"])]
    return "\n".join(lines) + "\n"
