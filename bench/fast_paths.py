"""The gain of each fast path: the CPU time per request of a workload, with the path on and off.

One server runs all workloads, and each round takes one sample with the path on and one with it off.
CPU time is measured rather than wall time, so that other work on the machine matters little.
"""

from __future__ import annotations

import asyncio
import random
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from multiprocessing.connection import Client
from typing import Any, NamedTuple

import grpc

import dqlite_py
from bench import load, over_http
from bench.blocking_client import BlockingGrpcClient
from bench.failures import CannotMeasure
from bench.fast_path_switch import Switch
from bench.report import Result
from bench.wire import KEY_COUNT, METHODS, VALUE_BYTES, header_block, rotating_key
from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess
from harness.products import Address, Dqlite, Options

MIN_GAIN = 0.1
METHOD_NOTE = (
    "Times are medians of the CPU time per request, of the server and, where it is the client,"
    " of the driver. The gain is the median over the rounds of off / on - 1;"
    f" it is bold below {MIN_GAIN:.0%}."
)
TIMEOUT_S = 120.0
POLL_S = 0.002
PUTS_PER_TXN = 100
CONNECTIONS = 64
SCRIPT_ROWS = 1000
ALL_KEYS = {"key": b"bench/", "range_end": b"bench0"}
SELECT = "SELECT value FROM item WHERE id = ?"

# Sends at least the given number of requests, and returns how many it has sent.
SendRequests = Callable[[int], int]


class Workload(NamedTuple):
    """Requests that users send, and the fast path that should make them cheaper."""

    fast_path: str  # a key of ``fast_path_switch.PATCHES``
    title: str
    open: Callable[[ServerProcess], AbstractContextManager[SendRequests]]
    requests: int  # in one sample
    counts_client: bool = False  # the client is the product's driver, so its CPU time counts


def _repeated(request: Callable[[], object]) -> SendRequests:
    def send(count: int) -> int:
        for _ in range(count):
            request()
        return count

    request()  # warms up the connection and the caches
    return send


@contextmanager
def _http_select(server: ServerProcess) -> Iterator[SendRequests]:
    address = server.address.client
    with closing(over_http.HttpSqlConnection(address, autocommit=True, consistency="local")) as connection:
        yield _repeated(partial(connection.execute, SELECT, (7,)))


@contextmanager
def _driver(request: Callable[[Any], object], server: ServerProcess) -> Iterator[SendRequests]:
    url = f"dqlite://{server.address.client}/main"
    with closing(dqlite_py.connect(url, autocommit=True, consistency="local")) as connection:
        yield _repeated(partial(request, connection))


def _select(connection: Any) -> object:
    return connection.execute(SELECT, (7,)).fetchall()


def _load_dump(connection: Any) -> object:
    rows = f"INSERT INTO entry VALUES(NULL,'{over_http.TEXT}');\n" * SCRIPT_ROWS
    return connection.executescript(f"BEGIN;\n{rows}COMMIT;")


@contextmanager
def _concurrent_http_inserts(server: ServerProcess) -> Iterator[SendRequests]:
    """Send one INSERT on each of many HTTP/1.1 connections, then read all the responses."""
    with ExitStack() as stack:
        connections = [
            stack.enter_context(closing(HTTPConnection(server.address.client, timeout=TIMEOUT_S)))
            for _ in range(CONNECTIONS)
        ]

        def insert_on_each() -> None:
            for connection in connections:
                connection.request("POST", "/db/execute", over_http.INSERT)
            for connection in connections:
                if b"rows_affected" not in (body := connection.getresponse().read()):
                    raise CannotMeasure(f"an INSERT failed: {body!r}")

        send = _repeated(insert_on_each)
        yield lambda count: CONNECTIONS * send(-(-count // CONNECTIONS))


@contextmanager
def _pipelined(kind: str, concurrency: int, server: ServerProcess) -> Iterator[SendRequests]:
    """Keep ``concurrency`` unary etcd calls on rotating keys in flight."""
    address = server.address
    requests = load.UpdateTxnGenerator(address.client, 1) if kind == "txn" else load.RequestGenerator(kind, 1)
    block = header_block(METHODS[kind], address.client)

    async def send(count: int) -> int:
        connection = load.LoadConnection(block, requests, concurrency)
        connection.recording = True
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: connection, "127.0.0.1", address.client_port)
        with closing(connection):
            async with asyncio.timeout(TIMEOUT_S):
                while connection.in_flight and not connection.errors:
                    connection.stopping = len(connection.latencies) >= count
                    await asyncio.sleep(POLL_S)
        if connection.errors:
            raise CannotMeasure(f"{kind}: {connection.errors} calls failed")
        return len(connection.latencies)

    yield lambda count: asyncio.run(send(count))


@contextmanager
def _unary(path: str, request: Any, server: ServerProcess) -> Iterator[SendRequests]:
    with BlockingGrpcClient(server.address.client, TIMEOUT_S) as caller:
        yield _repeated(partial(caller.call, f"/etcdserverpb.{path}", request.SerializeToString()))


@contextmanager
def _watch_history(server: ServerProcess) -> Iterator[SendRequests]:
    """Watch all keys from the first revision until each has been seen once."""
    create = rpc.WatchCreateRequest(start_revision=2, **ALL_KEYS)
    request = rpc.WatchRequest(create_request=create).SerializeToString()
    with grpc.insecure_channel(server.address.client) as channel:
        watch = channel.stream_stream("/etcdserverpb.Watch/Watch")

        def catch_up() -> None:
            responses, events = watch(iter([request]), timeout=TIMEOUT_S), 0
            while events < KEY_COUNT:
                response = rpc.WatchResponse.FromString(next(responses))
                if response.canceled:
                    raise CannotMeasure("the watch was canceled")
                events += len(response.events)
            responses.cancel()

        yield _repeated(catch_up)


def _put_all_keys(server: ServerProcess, rng: random.Random) -> int:
    """Put every rotating key once, in random order, and return the store's revision."""
    keys = [rotating_key(number) for number in rng.sample(range(KEY_COUNT), KEY_COUNT)]
    for first in range(0, KEY_COUNT, PUTS_PER_TXN):
        txn = rpc.TxnRequest()
        for key in keys[first : first + PUTS_PER_TXN]:
            txn.success.add(request_put=rpc.PutRequest(key=key, value=rng.randbytes(VALUE_BYTES)))
        server.client.call(txn, timeout_s=TIMEOUT_S)
    return server.client.revision(timeout_s=TIMEOUT_S)


@contextmanager
def _compaction(server: ServerProcess) -> Iterator[SendRequests]:
    """Change every key, then compact once; only the compaction is measured."""
    request = rpc.CompactionRequest(revision=_put_all_keys(server, random.Random()), physical=True)

    def send(_count: int) -> int:
        server.client.call(request, timeout_s=TIMEOUT_S)
        return 1

    yield send


_DRIVER_SELECT = partial(_driver, _select)
_DRIVER_SCRIPT = partial(_driver, _load_dump)
_SINGLE_GETS = partial(_pipelined, "serializable", 1)
_CONCURRENT_GETS = partial(_pipelined, "range", 64)
_CONCURRENT_TXNS = partial(_pipelined, "txn", 64)
_LIST = partial(_unary, "KV/Range", rpc.RangeRequest(**ALL_KEYS))
_LIST_PAGE = partial(_unary, "KV/Range", rpc.RangeRequest(limit=500, **ALL_KEYS))
_HASH = partial(_unary, "Maintenance/HashKV", rpc.HashKVRequest())
# Writes of keys come last: the reads expect one version of each key, and an uncompacted history.
WORKLOADS = (
    Workload("http1", "HTTP/1.1: SELECT by key", _http_select, 100),
    Workload("single-read", "HTTP/1.1: SELECT by key", _http_select, 100),
    Workload("single-write", "HTTP/1.1: INSERT, 64 connections", _concurrent_http_inserts, 256),
    Workload("grpc", "etcd: Range of one key", _SINGLE_GETS, 300),
    Workload("grpc", "driver: SELECT by key", _DRIVER_SELECT, 200, counts_client=True),
    Workload("inline-query", "driver: SELECT by key", _DRIVER_SELECT, 100, counts_client=True),
    Workload("query-cache", "driver: SELECT by key", _DRIVER_SELECT, 200, counts_client=True),
    Workload("merged-inserts", "driver: 1,000-row dump", _DRIVER_SCRIPT, 1, counts_client=True),
    Workload("point-reads", "etcd: Range of one key, 64 in flight", _CONCURRENT_GETS, 1000),
    Workload("bulk-range", "etcd: Range, 10,000 keys without pages", _LIST, 1),
    Workload("row-cache", "etcd: Range, a repeated page of 500 keys", _LIST_PAGE, 10),
    Workload("bulk-hash", "etcd: HashKV of 10,000 keys", _HASH, 1),
    Workload("bulk-events", "etcd: watch of 10,000 past events", _watch_history, 1),
    Workload("index-scan", "etcd: Compact after 10,000 updates", _compaction, 1),
    Workload("compare-and-put", "etcd: Kubernetes' Txn, 64 in flight", _CONCURRENT_TXNS, 500),
)


class SwitchableDqlite(Dqlite):
    """This project's server, with a socket through which its fast paths can be turned off."""

    @staticmethod
    def socket_path(own: Address) -> str:
        return str(own.directory / "switch.sock")

    def command(self, own: Address, everyone: Sequence[Address], options: Options, secret: str) -> list[str]:
        python, flag, _module, *rest = super().command(own, everyone, options, secret)
        return [python, flag, "bench.fast_path_switch", self.socket_path(own), *rest]


class Switches:
    """The fast-path switches of one server and of the driver in this process, operated together."""

    def __init__(self, server: ServerProcess) -> None:
        self.server = server
        self._local = Switch()
        self._remote = Client(SwitchableDqlite.socket_path(server.address))

    def close(self) -> None:
        self._local.disable(None)
        self._remote.close()

    def call(self, method: Callable[..., Any], *arguments: object) -> tuple[Any, Any]:
        """Call a method of ``Switch`` in this process and in the server; return both results."""
        self._remote.send((method.__name__, arguments))
        if not self._remote.poll(TIMEOUT_S):
            raise CannotMeasure("the server's switch does not respond")
        return method(self._local, *arguments), self._remote.recv()


def _is_exercised(switches: Switches, workload: Workload) -> bool:
    """Return whether the workload reaches the place where its fast path is turned off."""
    switches.call(Switch.disable, workload.fast_path, True)
    with workload.open(switches.server) as send:
        send(2)
    return any(switches.call(Switch.was_reached))


def _sample_us(switches: Switches, workload: Workload, requests: int, *, is_enabled: bool) -> float:
    """Return the microseconds of CPU time per request in one sample."""
    switches.call(Switch.disable, None if is_enabled else workload.fast_path)
    with workload.open(switches.server) as send:
        client_start_s, server_start_s = switches.call(Switch.cpu_s)
        sent = send(requests)
        client_end_s, server_end_s = switches.call(Switch.cpu_s)
    client_s = client_end_s - client_start_s if workload.counts_client else 0.0
    return round(1e6 * (server_end_s - server_start_s + client_s) / sent, 1)


def _load_data(server: ServerProcess) -> None:
    _put_all_keys(server, random.Random(1))
    url = f"dqlite://{server.address.client}/main"
    with closing(dqlite_py.connect(url, autocommit=True, create=True)) as connection:
        for statement in over_http.SCHEMA:
            connection.execute(statement)


def measure(names: Sequence[str], rounds: int, scale: float, results: Result, log: Callable[[str], None]) -> None:
    """Add the samples of the named fast paths to ``results``; ``scale`` multiplies their length."""
    rows = results["fast_paths"] = []
    quiet = Options(extra=("--warning-unary-request-duration=0s",))
    with Cluster(SwitchableDqlite(), size=1, options=quiet) as cluster:
        server = cluster.start().wait_leader()
        _load_data(server)
        with closing(Switches(server)) as switches:
            for workload in (each for each in WORKLOADS if each.fast_path in names):
                if not _is_exercised(switches, workload):
                    results["failed"].append(f"{workload.fast_path}: the workload does not use it")
                    continue
                samples: dict[bool, list[float]] = {True: [], False: []}
                requests = max(1, round(scale * workload.requests))
                for number in range(rounds):
                    for is_enabled in (False, True) if number % 2 else (True, False):
                        cpu_us = _sample_us(switches, workload, requests, is_enabled=is_enabled)
                        samples[is_enabled].append(cpu_us)
                row = {"fast_path": workload.fast_path, "workload": workload.title}
                rows.append(row | {"on_us": samples[True], "off_us": samples[False]})
                log(_table_row(rows[-1]))


def gains(on_us: Sequence[float], off_us: Sequence[float]) -> list[float]:
    """Return, for each round, the fraction of extra CPU time needed without the fast path."""
    return [off / on - 1 for on, off in zip(on_us, off_us, strict=True)]


def _table_row(row: Result) -> str:
    each_round = gains(row["on_us"], row["off_us"]) * 2  # quantiles needs two values or more
    lower, gain, upper = statistics.quantiles(each_round, method="inclusive")
    cells = (
        f"`{row['fast_path']}`",
        row["workload"],
        f"{statistics.median(row['on_us']):,.0f}",
        f"{statistics.median(row['off_us']):,.0f}",
        f"{gain:.0%}" if gain >= MIN_GAIN else f"**{gain:.0%}**",
        f"{lower:.0%} to {upper:.0%}",
    )
    return f"| {' | '.join(cells)} |"


def markdown(results: Result) -> str:
    """Format the results as a Markdown report."""
    lines = [
        f"# Fast paths, {results['when']}",
        "",
        f"`{results['command']}` on {results['machine']}: {results['settings']}.",
        METHOD_NOTE,
        "",
        "| fast path | workload | on, µs | off, µs | gain | interquartile range |",
        "|---|---|---:|---:|---:|---:|",
        *map(_table_row, results["fast_paths"]),
    ]
    if results["failed"]:
        lines += ["", "## Failures", "", *(f"- {line}" for line in results["failed"])]
    return "\n".join(lines) + "\n"
