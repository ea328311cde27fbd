"""The ``rewind`` workload: clients write to keys and SQL, while one client rewinds the backups.

Some SQL transactions also rewrite a whole table, so that they span several log entries.
"""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient
from jepsen.checkers.prefix import CUT
from jepsen.checkers.result import Result
from jepsen.checkers.rewind import EPOCH, FILLED, FORKED, TOLERANCE_S, WINDOW_MARGIN_S, check_rewinds, to_ranges
from jepsen.controls import SMALL_PARTS
from jepsen.history import FAIL, NEMESIS, OK, Event, Operation
from jepsen.nodes.backups import Backups, CommandFailed, Window
from jepsen.nodes.process import NotReady
from jepsen.nodes.products import RELEASE
from jepsen.snapshot_content import BULK_ROWS, DATABASE, PREFIX, read_elements
from jepsen.workloads.session import TIMEOUT_S, Aborted, Reply, Session
from jepsen.workloads.sql import SharedDatabase, StatementRefused, statement
from jepsen.workloads.workload import RunSize, Workload

LARGE_SHARE = 0.03  # of SQL transactions
BULK_ROW_BYTES = 1900  # all rows together are more than the lowered size of one log entry
REWIND_PAUSE_S = 1.5
REWINDS_PER_LISTING = 3
RECENT_S = (4.0, 15.0, 60.0)
FINAL_REWINDS = (4, 60)  # minimum and maximum; in between, one per five seconds of the run
CATCH_UP_TIMEOUT_S = 60.0
BISECTIONS = 6
SCHEMA = (
    "CREATE TABLE element(position INTEGER PRIMARY KEY, id, is_large)",
    "CREATE TABLE bulk(mark, filler)",
    "INSERT INTO bulk VALUES " + ", ".join(["(NULL, NULL)"] * BULK_ROWS),
)

Target = dict[str, Any]
"""The request of a rewind: ``until_s`` or ``revision``, and optionally ``timeline``."""


class Rewinds(Workload):
    """Writes to both stores, and rewinds to random points during and after the run."""

    name = DATABASE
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
        self._read_at_cuts: set[int] = set()  # the numbers of cuts after which a read has succeeded
        self._seen_events = self._cuts = 0
        self._counting = threading.Lock()
        self._inserts: list[tuple[float, float, int]] = []  # the start, end and log index of each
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
        forks = _details(session, FORKED)
        for fork in forks:
            self._rewind_to_twin(session, fork)
        # Backups that were given up for space are not expected to be recoverable.
        self._began_s = max([self._began_s, *(fill["ended_s"] for fill in _details(session, FILLED))])
        min_rewinds, max_rewinds = FINAL_REWINDS
        for number in range(min(max_rewinds, max(min_rewinds, int(self.scale.time_limit_s / 5)))):
            choose = self._any_moment if number % 2 else self._listed_moment
            self._rewind(session, choose(session.random), is_final=True)
        self._list_windows(session)
        if self._has_timelines:
            self._verify(session, {fork["cluster"] for fork in forks})

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_rewinds(operations, events)]

    # --- writing ----------------------------------------------------------------------------------
    def _write(self, session: Session) -> None:
        element, began_s, cuts = next(self._elements), time.time(), self._count_cuts(session)
        if session.random.random() < 0.5:
            is_large = session.random.random() < LARGE_SHARE
            call = partial(self._insert, element=element, is_large=is_large)
            response = session.perform("add", call, key="sql", value=element, extra={"is_large": is_large})
            if response is not None and response.extra is not None:
                self._inserts.append((began_s, time.time(), response.extra["order"]))
            return
        response = session.perform("add", partial(_put, element=element), key="keys", value=element)
        if response is None or response.extra is None:
            return
        cluster = response.extra["cluster"]
        self._last_write_s = began_s
        self._recent_puts.append({"revision": response.extra["order"], "timeline": cluster})
        read = partial(self._read, cluster=cluster)
        if cuts not in self._read_at_cuts and session.perform("read", read, reads_only=True):
            self._read_at_cuts.add(cuts)

    def _count_cuts(self, session: Session) -> int:
        """Return the number of cuts so far. A cluster keeps its id at some of them."""
        with self._counting:
            events = session.history.events[self._seen_events :]
            self._seen_events += len(events)
            self._cuts += sum(event.f == CUT for event in events)
            return self._cuts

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

    def _verify(self, session: Session, forked: set[str]) -> None:
        """Verify all backups; each timeline alone if some have two histories, which may fail the verification."""
        timelines = sorted({row["timeline"] for row in self._windows}) if forked else [None]
        for timeline in timelines:
            flags = [f"--timeline={timeline}"] * bool(timeline)
            _record(session, "verify", timeline, partial(self._run_verify, flags))

    def _run_verify(self, flags: Sequence[str]) -> str:
        return self._backups.run("verify", *flags)[-1000:]

    def _rewind_to_twin(self, session: Session, fork: dict[str, Any]) -> None:
        """Rewind to the moment at which an abandoned history had the same index as a snapshot of its successor.

        Only there does no page contradict that snapshot, so a random moment rarely shows a confusion of the two.
        """
        index, (from_s, until_s) = fork["index"], fork["abandoned"]
        inserts = [insert for insert in self._inserts if from_s < insert[1] < until_s]
        low_s = max((began_s for began_s, _, order in inserts if order <= index), default=None)
        high_s = min((ended_s for _, ended_s, order in inserts if order > index), default=None)
        for _ in range(BISECTIONS):
            if low_s is None or high_s is None:
                return
            middle_s = (low_s + high_s) / 2
            state = self._rewind(session, {"until_s": middle_s})
            if state is None or state["index"] == index:
                return
            low_s, high_s = (middle_s, high_s) if state["index"] < index else (low_s, middle_s)

    def _rewind(self, session: Session, target: Target, *, is_final: bool = False) -> Any:
        flags = [f"--{name}={target[name]}" for name in ("revision", "timeline") if name in target]
        if "until_s" in target:
            flags.append(f"--until={datetime.fromtimestamp(target['until_s'], UTC).isoformat()}")

        def rewind() -> dict[str, Any]:
            with TemporaryDirectory(dir=session.cluster.directory) as scratch:
                path = Path(scratch, "rewound.zip")
                (row,) = json.loads(self._backups.run("rewind", path, *flags, "-o", "json"))
                position = {name: row[name] for name in ("cluster", "index", "revision")}
                return position | read_elements(path)

        return _record(session, "rewind", target, rewind, is_final=is_final)


def _details(session: Session, f: str) -> list[Any]:
    """Return the details of the nemesis's events of one kind."""
    return [event.value["detail"] for event in session.history.events if event.process == NEMESIS and event.f == f]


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
