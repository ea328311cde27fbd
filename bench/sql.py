"""SQL benchmarks of this server and plain sqlite3, with the same rows, statements and threads.

All targets run at the same time and get each load one after the other, so that drift of the machine
affects all of them.

The report also gives lower bounds for any Python server on this machine, from the same run: the
round-trip time of a few bytes to another process, and sqlite3's time for a read by key. ``python -m
bench.sql`` prints only those.
"""

from __future__ import annotations

import os
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from sqlalchemy import Engine, ForeignKey, StaticPool, create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship, selectinload
from sqlalchemy.orm import Session as OrmSession

import dqlite_py
from bench import over_http
from bench.report import format_cell, ratio_to_peer
from bench.scenarios import FAILURES
from dqlite_py.client import sockets
from dqlite_py.client.connection import open_connection
from dqlite_py.client.grpc_transport import GrpcTransport
from dqlite_py.lib.http.h2 import frames
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.session import Session
from dqlite_py.sql.session.settings import Settings
from harness.processes import Cluster, ServerProcess, addresses, eventually
from harness.products import TOKEN, Address, Dqlite, Options

Connect = Callable[..., Any]
LogProgress = Callable[[str], None]
Result = dict[str, Any]

ROWS = 10_000  # in the table that is read
TEXT = "v" * 100
LEGACY = -1  # as the value of autocommit: a write begins a transaction
BUSY_S = 30.0
CONCURRENT_THREADS = 16  # concurrent threads, each with its own connection
PAGE_QUERIES = 20  # queries for one web page: a list, plus one query for each of its rows
PEER = "sqlite3"
OVER_HTTP = "three servers, over HTTP"
KEYS = count()
NOTE = (
    "Values are medians of the rounds. A ratio is the median of each round's ratio to sqlite3, which has one"
    " copy of the data and syncs it with each commit (WAL, synchronous=FULL)."
)


class Base(DeclarativeBase):
    """The declarative base of the tables that the SQLAlchemy loads use."""


class Customer(Base):
    """A customer, of which there is one per order."""

    __tablename__ = "customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]


class Order(Base):
    """An order, which lazy-loads its customer with a separate query."""

    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[int] = mapped_column(ForeignKey(Customer.id))
    customer: Mapped[Customer] = relationship()


class BulkRow(Base):
    """A row that the bulk-insert load creates."""

    __tablename__ = "line"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


@contextmanager
def sqlite3_file(directory: Path) -> Iterator[Connect]:
    """Yield a connect function for an sqlite3 file that, like our log, syncs on each commit."""
    path = directory / "plain.sqlite"

    def connect(*, autocommit: int, consistency: str) -> sqlite3.Connection:
        del consistency  # a file has no replicas
        level = None if autocommit is True else "DEFERRED"
        connection = sqlite3.connect(path, timeout=BUSY_S, isolation_level=level, check_same_thread=False)
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")
        return connection

    yield connect


def embedded_node(own: Address) -> dqlite_py.Node:
    """Create an embedded member at the given address."""
    return dqlite_py.Node(
        str(own.data_dir),
        name=own.name,
        listen_client_urls=f"http://{own.client}",
        listen_peer_urls=f"http://127.0.0.1:{own.real_peer_port}",
        token=TOKEN,
    )


@contextmanager
def embedded_cluster(directory: Path, size: int) -> Iterator[Connect]:
    """Run a cluster whose leader is embedded in this process and whose followers are separate."""
    everyone = addresses(size, directory, proxied=False)
    with ExitStack() as stack:
        ours = embedded_node(everyone[0]).start()
        stack.callback(ours.stop)
        for other in everyone[1:]:
            server = ServerProcess(other, Dqlite().command(other, everyone, Options(), TOKEN))
            stack.callback(server.close)
            server.start()
            eventually(server.client.revision, f"{other.name} votes")
        yield partial(ours.connect, "app", create=True)
        ours.stop()  # first, while the other members can still take over leadership


@contextmanager
def server_cluster(directory: Path, size: int) -> Iterator[Connect]:
    """Start a cluster and yield a connect function of the driver, with the leader listed first."""
    with Cluster(size=size, directory=directory) as cluster:
        leader = cluster.start().wait_leader().address.client
        hosts = [leader, *(one for one in cluster.endpoints if one != leader)]
        yield partial(dqlite_py.connect, f"dqlite://{','.join(hosts)}/app", create=True)


TARGETS = {
    PEER: sqlite3_file,
    "embedded member, alone": partial(embedded_cluster, size=1),
    "embedded member, one of three": partial(embedded_cluster, size=3),
    "three servers": partial(server_cluster, size=3),
    OVER_HTTP: partial(over_http.http_cluster, size=3),
}


def insert(connection: Any) -> int:
    connection.execute("INSERT INTO entry VALUES (?, ?)", (next(KEYS), TEXT))
    return 1


def insert_many(connection: Any, rows: int) -> int:
    with connection:
        values = [(next(KEYS), TEXT) for _ in range(rows)]
        connection.executemany("INSERT INTO entry VALUES (?, ?)", values)
    return rows


def read_by_key(connection: Any) -> int:
    key = next(KEYS) % ROWS
    return len(connection.execute("SELECT value FROM item WHERE id = ?", (key,)).fetchall())


def scan(connection: Any) -> int:
    return len(connection.execute("SELECT * FROM item").fetchall())


def engine_of(connection: Any) -> Engine:
    """Wrap an open connection in an SQLAlchemy engine."""
    url = "sqlite://" if isinstance(connection, sqlite3.Connection) else "dqlite://"
    return create_engine(url, creator=lambda: connection, poolclass=StaticPool)


def render_page(engine: Engine, *options: Any) -> int:
    with OrmSession(engine) as session:
        listed = select(Order).order_by(Order.id).limit(PAGE_QUERIES - 1).options(*options)
        orders = session.scalars(listed).all()
        return 1 + sum(order.customer.name == "ann" for order in orders)


def render_page_eagerly(engine: Engine) -> int:
    """Build the same page with two queries, by eager loading."""
    return render_page(engine, selectinload(Order.customer))


def add_all(engine: Engine, rows: int) -> int:
    with OrmSession(engine) as session:
        session.add_all([BulkRow(text=TEXT) for _ in range(rows)])
        session.commit()
    return rows


@dataclass(frozen=True)
class SqlLoad:
    """An operation that each of ``threads`` threads repeats.

    ``step`` gets what ``prepare`` returns for a connection, and returns the number of rows it
    handled.
    """

    title: str
    step: Callable[[Any], int]
    prepare: Callable[[Any], Any] = lambda connection: connection
    threads: int = 1
    autocommit: int = True
    consistency: str = "linearizable"


LOADS = (
    SqlLoad("inserts, each a transaction", insert),
    SqlLoad(f"the same from {CONCURRENT_THREADS} threads", insert, threads=CONCURRENT_THREADS),
    SqlLoad("inserts, 100 a transaction", partial(insert_many, rows=100), autocommit=LEGACY),
    SqlLoad("inserts, 1,000 a transaction", partial(insert_many, rows=1000), autocommit=LEGACY),
    SqlLoad("reads by key, local", read_by_key, consistency="local"),
    SqlLoad("reads by key, linearizable", read_by_key),
    SqlLoad(f"scans of {ROWS:,} rows, local", scan, consistency="local"),
    SqlLoad(f"scans of {ROWS:,} rows, linearizable", scan),
    *(
        SqlLoad(f"SQLAlchemy: {title}", step, engine_of, autocommit=LEGACY, consistency=consistency)
        for title, step, consistency in (
            (f"pages of {PAGE_QUERIES} queries, local", render_page, "local"),
            (f"pages of {PAGE_QUERIES} queries, linearizable", render_page, "linearizable"),
            ("the same pages by selectinload, local", render_page_eagerly, "local"),
            ("the same pages by selectinload, linearizable", render_page_eagerly, "linearizable"),
            ("300 new objects a transaction", partial(add_all, rows=300), "linearizable"),
        )
    ),
)


def fill(connect: Connect) -> None:
    """Create the tables and insert the rows that the read loads use."""
    with closing(connect(autocommit=LEGACY, consistency="linearizable")) as connection:
        with connection:
            for table in ("item", "entry"):
                connection.execute(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, value TEXT)")
            rows = [(number, TEXT) for number in range(ROWS)]
            connection.executemany("INSERT INTO item VALUES (?, ?)", rows)
        if isinstance(connection, over_http.HttpSqlConnection):
            return
        engine = engine_of(connection)
        Base.metadata.create_all(engine)
        with OrmSession(engine) as session:
            names = [Customer(name="ann") for _ in range(PAGE_QUERIES)]
            session.add_all([Order(customer=customer) for customer in names])
            session.commit()


def rows_per_s(connect: Connect, load: SqlLoad, seconds: float) -> float:
    """Return the total rate of all threads, excluding connecting and one warm-up step."""
    with ExitStack() as stack:
        connections = []
        for _ in range(load.threads):
            one = connect(autocommit=load.autocommit, consistency=load.consistency)
            connections.append(load.prepare(stack.enter_context(closing(one))))
            load.step(connections[-1])
        began_s = time.monotonic()

        def repeat(connection: Any) -> int:
            rows = load.step(connection)
            while time.monotonic() < began_s + seconds:
                rows += load.step(connection)
            return rows

        with ThreadPoolExecutor(load.threads) as threads:
            rows = sum(threads.map(repeat, connections))
        return rows / (time.monotonic() - began_s)


def measure(rounds: int, seconds: float, results: Result, log: LogProgress) -> None:
    """Run each load on each target ``rounds`` times, reversing the targets every other round."""
    began_s = time.monotonic()
    found = results["rows_per_s"] = {one.title: {side: [] for side in TARGETS} for one in LOADS}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="dqlite-bench-")))
        sides: dict[str, Connect] = {}
        for name, side in TARGETS.items():
            own = directory / str(len(sides))
            own.mkdir()
            sides[name] = stack.enter_context(side(own))
            fill(sides[name])
        log(f"all targets are running after {time.monotonic() - began_s:.1f} s")
        for number in range(rounds):
            for load in LOADS:
                os.sync()  # so that a load does not pay for flushing earlier writes
                for name in list(sides)[:: -1 if number % 2 else 1]:
                    if name == OVER_HTTP and load.prepare is engine_of:
                        continue  # SQLAlchemy needs a driver
                    figure = None
                    try:
                        figure = round(rows_per_s(sides[name], load, seconds), 1)
                    except (*FAILURES, sqlite3.Error, dqlite_py.Error) as error:
                        text = f"{name}, round {number}: {load.title}: {error!r}"
                        results["failed"].append(text)
                    found[load.title][name].append(figure)
                    log(f"{load.title}: {name}: {figure} rows/s")
    results["floor_us"] = {title: round(us, 1) for title, us in lower_bounds_us().items()}
    results["took_s"] = round(time.monotonic() - began_s)


def markdown(results: Result) -> str:
    """Format the results as a Markdown report."""
    others = [name for name in TARGETS if name != PEER]
    titles = ["rows/s", PEER, *(title for name in others for title in (name, "ratio"))]
    took = f" It took {results['took_s']} s." if "took_s" in results else ""
    lines = [
        f"# SQL, compared with plain sqlite3, {results['when']}",
        "",
        f"`{results['command']}` on {results['machine']}: {results['settings']}.{took}",
        NOTE,
        "",
        f"| {' | '.join(titles)} |",
        f"|---|{'---:|' * (len(titles) - 1)}",
    ]
    for load, found in results["rows_per_s"].items():
        cells = [load, format_cell(found[PEER], 0)]
        for name in others:
            ratio = ratio_to_peer(found[name], found[PEER])
            cells += [format_cell(found[name], 0), "-" if ratio is None else f"{ratio:.2g}"]
        lines.append(f"| {' | '.join(cells)} |")
    if "floor_us" in results:
        lines += ["", "The median cost of a query, and of a round trip to another process:", ""]
        lines += [f"- {title}: {us:g} µs" for title, us in results["floor_us"].items()]
    if results["failed"]:
        lines += ["", "## Failures", "", *(f"- {line}" for line in results["failed"])]
    return "\n".join(lines) + "\n"


# --- lower bounds ---------------------------------------------------------------------------------
REQUEST = b"x" * 100
REPETITIONS = 5_000


ECHO = """
import socket
import sys

listener = socket.socket(fileno=int(sys.argv[1]))
further = socket.create_connection(("127.0.0.1", int(sys.argv[2]))) if sys.argv[2:] else None
connection = listener.accept()[0]
for one in filter(None, (connection, further)):
    one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
while data := connection.recv(1000):
    if further is not None:
        further.sendall(data)
        data = further.recv(1000)
    connection.sendall(data)
"""


@contextmanager
def echo_chain(servers: int) -> Iterator[socket.socket]:
    """Yield a connection to a chain of echo processes, each of which forwards to the next."""
    with ExitStack() as stack:
        further: list[str] = []
        for _ in range(servers):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            number = listener.fileno()
            command = [sys.executable, "-c", ECHO, str(number), *further]
            process = stack.enter_context(subprocess.Popen(command, pass_fds=[number]))
            stack.callback(process.terminate)
            further = [str(listener.getsockname()[1])]
        connection = stack.enter_context(socket.create_connection(listener.getsockname()))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield connection


def page_query_cpu_us(whole_page: Callable[[], object]) -> float:
    """Return this thread's CPU microseconds per query when building a page."""
    pages = max(1, REPETITIONS // PAGE_QUERIES)
    return median_us(whole_page, pages, time.thread_time) / PAGE_QUERIES


def median_us(step: Callable[[], object], times: int = 0, now_s: Callable[[], float] = time.perf_counter) -> float:
    """Return the median duration of ``step`` in µs, which other programs barely affect."""
    taken_s = []
    for _ in range(times or REPETITIONS):
        began_s = now_s()
        step()
        taken_s.append(now_s() - began_s)
    return median(taken_s) * 1e6


class ReplayingSocket:
    """A socket wrapper that replays recorded responses, so that only the driver's time is left."""

    def __init__(self, line: sockets.ClientSocket) -> None:
        self._line = line
        self._responses: dict[bytes, bytes] = {}
        self._last_request = self._stream_id = b""
        self.replays = False

    async def read(self, timeout_s: float) -> bytes:
        if not self.replays:
            came = await self._line.read(timeout_s)
            # The server's preface; no window updates will come during the replay.
            if not self._responses:
                came += frames.encode_window_update(0, 1 << 30)
            self._responses[self._last_request] = came
            return came
        if not timeout_s:
            raise TimeoutError
        return with_stream_id(self._responses[self._last_request], self._stream_id)

    def write(self, data: bytes) -> None:
        self._stream_id, self._last_request = data[5:9], with_stream_id(data, b"any ")
        if not self.replays:
            self._line.write(data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._line, name)


def with_stream_id(data: bytes, stream_id: bytes) -> bytes:
    """Return HTTP/2 frames with their stream id replaced."""
    found, at = [], 0
    while at < len(data):
        end = at + 9 + int.from_bytes(data[at : at + 3], "big")
        found.append(data[at : at + 5] + stream_id + data[at + 9 : end])
        at = end
    return b"".join(found)


def driver_overhead_us(url: str) -> dict[str, float]:
    """Return the microseconds per query of the driver and of SQLAlchemy with an instant server."""
    dialled: list[ReplayingSocket] = []

    def opened_as(**how: Any) -> Any:
        settings = Settings.parse(url, consistency="local", **how)
        dial = sockets.blocking_dialer(sockets.tls_context(settings))

        async def replaying(address: str, timeout_s: float, *, plain: bool = False) -> Any:
            dialled.append(ReplayingSocket(await dial(address, timeout_s, plain=plain)))
            return dialled[-1]

        servers = FailoverClient(settings, lambda at: GrpcTransport(at, replaying, secure=False))
        return open_connection(Session(settings, servers))

    with closing(opened_as(autocommit=True)) as plain, closing(opened_as()) as of_orm:
        send_request = partial(plain.execute, "SELECT value FROM item WHERE id = ?", (5,))
        whole_page = partial(render_page, engine_of(of_orm))
        for _ in range(5):
            send_request().fetchall()
            whole_page()
        for line in dialled:
            line.replays = True
        return {
            "driver, a read by key that is answered from memory": median_us(lambda: send_request().fetchall()),
            "SQLAlchemy, a query of a page that is answered from memory": page_query_cpu_us(whole_page),
        }


def lower_bounds_us() -> dict[str, float]:
    """Return the microseconds of an sqlite3 read, the driver alone, and loopback round trips."""
    found = {}
    with TemporaryDirectory(prefix="dqlite-bench-") as directory, sqlite3_file(Path(directory)) as connect:
        fill(connect)
        with closing(connect(autocommit=True, consistency="local")) as connection:
            found["sqlite3, a read by key"] = median_us(partial(read_by_key, connection))
            whole_page = partial(render_page, engine_of(connection))
            found["SQLAlchemy with sqlite3, a query of a page"] = page_query_cpu_us(whole_page)
    with TemporaryDirectory(prefix="dqlite-bench-") as directory, Cluster(size=1, directory=Path(directory)) as one:
        url = f"dqlite://{one.start().wait_leader().address.client}/app?create=true"
        fill(partial(dqlite_py.connect, url))
        found |= driver_overhead_us(url)
    for servers, title in ((1, "one process answers"), (2, "one answers when another has")):
        with echo_chain(servers) as connection:

            def send_request(connection: socket.socket = connection) -> bytes:
                connection.sendall(REQUEST)
                return connection.recv(len(REQUEST))

            found[f"100 bytes, {title}"] = median_us(send_request)
    return found


if __name__ == "__main__":
    for title, us in lower_bounds_us().items():
        print(f"{title}: {us:.0f} us")
