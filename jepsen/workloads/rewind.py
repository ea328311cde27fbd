"""The ``rewind`` workload: clients write to keys and SQL, while one client rewinds the backups.

Some SQL transactions also rewrite a whole table, so that they span several log entries.
"""

from __future__ import annotations

import itertools
import json
import sqlite3
import time
import zipfile
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from dqlite_py.pb import sql_pb2 as sql
from jepsen.checkers.result import Result
from jepsen.checkers.rewind import EPOCH, TOLERANCE_S, WINDOW_MARGIN_S, check_rewinds, to_ranges
from jepsen.client import EtcdClient
from jepsen.controls import SMALL_PARTS
from jepsen.history import FAIL, OK, Event, Operation
from jepsen.nodes.backups import Backups, CommandFailed, Window
from jepsen.nodes.process import NotReady
from jepsen.nodes.products import RELEASE
from jepsen.workloads.session import TIMEOUT_S, Aborted, Reply, Session
from jepsen.workloads.sql import SharedDatabase, StatementRefused, statement
from jepsen.workloads.workload import RunSize, Workload

PREFIX = b"rewind/"
LARGE_SHARE = 0.03  # of SQL transactions
BULK_ROWS, BULK_ROW_BYTES = 50, 1900  # more than the lowered size of one log entry
REWIND_PAUSE_S = 1.5
REWINDS_PER_LISTING = 3
RECENT_S = (4.0, 15.0, 60.0)
FINAL_REWINDS = (4, 60)  # minimum and maximum; in between, one per five seconds of the run
CATCH_UP_TIMEOUT_S = 60.0
SCHEMA = (
    "CREATE TABLE element(position INTEGER PRIMARY KEY, id, is_large)",
    "CREATE TABLE bulk(mark, filler)",
    "INSERT INTO bulk VALUES " + ", ".join(["(NULL, NULL)"] * BULK_ROWS),
)

Target = dict[str, Any]
"""The request of a rewind: ``until_s`` or ``revision``, and optionally ``timeline``."""


class Rewinds(Workload):
    """Writes to both stores, and rewinds to random points during and after the run."""

    name = "rewind"
    needs_sql = True
    may_lose_writes = True
    archives = True
    lowered_limits = (SMALL_PARTS,)

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._database = SharedDatabase(self.name)
        self._elements = itertools.count()
        self._rewinds = itertools.count()
        self._began_s = time.time()
        self._read_clusters: set[str] = set()
        self._recent_puts: deque[Target] = deque(maxlen=500)
        self._last_write_s = 0.0
        self._windows: list[Window] = []

    def open(self, session: Session) -> None:
        self._database.create(session, *map(statement, SCHEMA))
        self._backups = Backups(session.cluster.product, session.cluster.directory)
        # The release has no timelines, windows or verification, and takes no base snapshot.
        self._has_timelines = session.cluster.product.name != RELEASE
        if not self._has_timelines:
            self._backups.run("save", f"--endpoints={session.pick_server().address.client_url}")
        # An outage that precedes the first base would leave a short run with nothing to check.
        deadline_s = time.monotonic() + CATCH_UP_TIMEOUT_S
        while not any(self._backups.directory.glob("*.zip")):
            if time.monotonic() > deadline_s:
                raise NotReady("the new cluster saved no base snapshot")
            time.sleep(0.1)
        self._began_s = time.time()
        session.history.nemesis(EPOCH, "none", self._began_s)

    def step(self, session: Session) -> None:
        if session.number > 0:
            self._write(session)
        elif not session.stopping.wait(REWIND_PAUSE_S):
            if next(self._rewinds) % REWINDS_PER_LISTING == 0:
                self._list_windows(session)
            choose = session.random.choice(
                [self._recent_moment, self._recent_moment, self._listed_moment, self._revision]
            )
            self._rewind(session, choose(session.random))

    def close(self, session: Session) -> None:
        if self._has_timelines:
            self._wait_for_archive(session)
        self._list_windows(session)
        min_rewinds, max_rewinds = FINAL_REWINDS
        for number in range(min(max_rewinds, max(min_rewinds, int(self.scale.time_limit_s / 5)))):
            choose = self._any_moment if number % 2 else self._listed_moment
            self._rewind(session, choose(session.random), is_final=True)
        self._list_windows(session)
        if self._has_timelines:
            _record(session, "verify", None, lambda: self._backups.run("verify")[-1000:])

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_rewinds(operations, events)]

    # --- writing ----------------------------------------------------------------------------------
    def _write(self, session: Session) -> None:
        element = next(self._elements)
        if session.random.random() < 0.5:
            is_large = session.random.random() < LARGE_SHARE
            call = partial(self._insert, element=element, is_large=is_large)
            session.perform("add", call, key="sql", value=element, extra={"is_large": is_large})
            return
        began_s = time.time()
        response = session.perform("add", partial(_put, element=element), key="keys", value=element)
        if response is None or response.extra is None:
            return
        cluster = response.extra["cluster"]
        self._last_write_s = began_s
        self._recent_puts.append({"revision": response.extra["order"], "timeline": cluster})
        read = partial(self._read, cluster=cluster)
        if cluster not in self._read_clusters and session.perform("read", read, reads_only=True):
            self._read_clusters.add(cluster)

    def _insert(self, client: EtcdClient, element: int, *, is_large: bool) -> Reply:
        statements = [statement("INSERT INTO element VALUES(NULL, ?, ?)", element, int(is_large))]
        if is_large:
            rewrite = "UPDATE bulk SET mark = ?, filler = randomblob(?)"
            statements.append(statement(rewrite, element, BULK_ROW_BYTES))
        response = client.call(sql.ExecuteRequest(database=self.name, statements=statements), TIMEOUT_S)
        if response.HasField("error"):
            raise StatementRefused(response.error)
        # A version is twice the log index, or one less.
        return Reply(element, {"order": (response.version + 1) // 2})

    def _read(self, client: EtcdClient, cluster: str) -> Reply:
        """Read both stores, from which the checker learns what a new cluster inherited."""
        rows, _ = self._database.query(client, statement("SELECT id FROM element"))
        keys = client.prefix(PREFIX, keys_only=True, timeout_s=TIMEOUT_S)
        if f"{keys.header.cluster_id:x}" != cluster:
            raise Aborted("the cluster was replaced during the read")
        elements = [row[0] for row in rows] + [int(kv.key.removeprefix(PREFIX)) for kv in keys.kvs]
        return Reply({"elements": to_ranges(elements)}, {"cluster": cluster})

    # --- choosing targets -------------------------------------------------------------------------
    def _any_moment(self, random: Random) -> Target:
        return {"until_s": random.uniform(self._began_s, max(self._began_s, self._last_write_s))}

    def _recent_moment(self, random: Random) -> Target:
        """Return a moment that may not be archived yet, or may lie in the latest fault."""
        return {"until_s": time.time() - random.uniform(0, random.choice(RECENT_S))}

    def _listed_moment(self, random: Random) -> Target:
        """Return a moment in a listed window, often near one of its ends."""
        margin_s = 1.1 * WINDOW_MARGIN_S
        windows = [row for row in self._windows if row["until"] - row["from"] > 2 * margin_s]
        if not windows:
            return self._any_moment(random)
        row = random.choice(random.choice([windows, sorted(windows, key=_until)[-2:]]))
        first_s, last_s = row["from"] + margin_s, row["until"] - margin_s
        until_s = random.choice([first_s, last_s, random.uniform(first_s, last_s)])
        return {"until_s": until_s} | random.choice([{}, {"timeline": row["timeline"]}])

    def _revision(self, random: Random) -> Target:
        puts = self._recent_puts.copy()
        return random.choice(puts) if puts and self._has_timelines else self._any_moment(random)

    # --- commands ---------------------------------------------------------------------------------
    def _wait_for_archive(self, session: Session) -> None:
        """Wait until the last writes are recoverable; the checker reports it if they never are."""
        timeline = session.cluster.timeline()

        def is_current(row: Window) -> bool:
            return row["timeline"] == timeline and _until(row) > self._last_write_s - TOLERANCE_S

        wait = partial(self._backups.wait_window, is_current, CATCH_UP_TIMEOUT_S)
        _record(session, "catch-up", None, wait)

    def _list_windows(self, session: Session) -> None:
        if self._has_timelines:
            self._windows = _record(session, "windows", None, self._backups.windows) or []

    def _rewind(self, session: Session, target: Target, *, is_final: bool = False) -> None:
        flags = [f"--{name}={target[name]}" for name in ("revision", "timeline") if name in target]
        if "until_s" in target:
            flags.append(f"--until={datetime.fromtimestamp(target['until_s'], UTC).isoformat()}")

        def rewind() -> dict[str, Any]:
            with TemporaryDirectory(dir=session.cluster.directory) as scratch:
                path = Path(scratch, "rewound.zip")
                (row,) = json.loads(self._backups.run("rewind", path, *flags, "-o", "json"))
                position = {name: row[name] for name in ("cluster", "index", "revision")}
                return position | _content(path, self.name)

        _record(session, "rewind", target, rewind, is_final=is_final)


def _until(row: Window) -> float:
    return float(row["until"])


def _put(client: EtcdClient, element: int) -> Reply:
    header = client.put(PREFIX + str(element).encode(), b"", timeout_s=TIMEOUT_S).header
    return Reply(element, {"order": header.revision, "cluster": f"{header.cluster_id:x}"})


def _record(session: Session, f: str, value: Any, command: Callable[[], Any], **extra: Any) -> Any:
    """Run a command and record it in the history; return its result, or None if it fails."""
    invocation = session.history.invoke(session.process, f, value=value, extra=extra)
    try:
        result = command()
    except (CommandFailed, NotReady) as failure:
        kind = {"is_refusal": isinstance(failure, CommandFailed) and failure.is_refusal}
        session.history.complete(invocation, FAIL, value, error=str(failure), extra=kind)
        return None
    session.history.complete(invocation, OK, result)
    return result


def _content(path: Path, database: str) -> dict[str, Any]:
    """Return the elements of a snapshot, read with ``sqlite3``, and any damage found in it."""
    with zipfile.ZipFile(path) as archive:
        archive.extractall(path.parent)
    elements: list[int] = []
    damage: list[str] = []
    readers = {"etcd.sqlite": _keys_in, f"sql/{database}.sqlite": _rows_in}
    for name, read in readers.items():
        if not (path.parent / name).exists():  # a moment before the database was created
            continue
        try:
            with closing(sqlite3.connect(path.parent / name)) as connection:
                checked = connection.execute("PRAGMA integrity_check").fetchall()
                damage += [f"{name}: {text}" for (text,) in checked if text != "ok"]
                elements += read(connection)
        except sqlite3.DatabaseError as error:
            damage.append(f"{name}: {error}")
    if len(set(elements)) < len(elements):
        damage.append("an element appears twice")
    return {"elements": to_ranges(set(elements)), "damage": damage}


def _keys_in(connection: sqlite3.Connection) -> list[int]:
    if not _has_table(connection, "revisions"):
        return []
    keys = [key for (key,) in connection.execute("SELECT key FROM revisions")]
    return [int(key.removeprefix(PREFIX)) for key in keys if key.startswith(PREFIX)]


def _rows_in(connection: sqlite3.Connection) -> list[int]:
    """Return the elements; raises DatabaseError if a large transaction is there only in part."""
    if not _has_table(connection, "element"):
        return []
    rows = connection.execute("SELECT id, is_large FROM element ORDER BY position").fetchall()
    last_large = next((element for element, is_large in reversed(rows) if is_large), None)
    marks = connection.execute("SELECT mark, count(*) FROM bulk GROUP BY mark").fetchall()
    if marks != [(last_large, BULK_ROWS)]:
        raise sqlite3.DatabaseError(f"transaction {last_large} is torn: the marks are {marks}")
    return [element for element, _ in rows]


def _has_table(connection: sqlite3.Connection, name: str) -> bool:
    return bool(connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", [name]).fetchall())
