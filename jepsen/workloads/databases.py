"""The ``databases`` workload: clients create, drop, limit, list and use a few databases."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

from dqlite_py.pb import sql_pb2 as sql
from harness import aging
from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.checkers.databases import check_databases
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.model.database import DONE, EXISTS, FULL, GROWTH_BYTES, MISSING
from jepsen.nodes.process import NodeProcess
from jepsen.workloads.session import TIMEOUT_S, Reply, Session
from jepsen.workloads.sql import SETUP_TIMEOUT_S, SharedDatabase, StatementRefused, statement
from jepsen.workloads.workload import RunSize, Workload

# The active names move through all names. An operation of unknown outcome may explain any later
# result for its name, so the checker is sharper and faster if each name has few of them.
NAMES, ACTIVE_NAMES, OPERATIONS_PER_NAME = 40, 6, 20
QUOTAS_BYTES = (0, GROWTH_BYTES // 2, 1 << 30)
WEIGHTS = {"create": 6, "drop": 5, "quota": 1, "list": 1, "swap": 2, "read": 1, "grow": 1}
LENIENT_SHARE = 0.8  # of creates and drops, which then have if_absent or if_exists
OPERATIONS_PER_PHASE = 200
PROBE_S = 1.0
OUTCOME_BY_CODE = {"NOT_FOUND": MISSING, "ALREADY_EXISTS": EXISTS}
QUOTA_TEXT = "the database may have"  # a full disk is SQLITE_FULL too
SCHEMA = (
    statement("CREATE TABLE IF NOT EXISTS register(id INTEGER PRIMARY KEY, value)"),
    statement("CREATE TABLE IF NOT EXISTS ballast(data)"),
)
READ = statement("SELECT value FROM register")


class Databases(Workload):
    """Exercises the lifecycle of databases on all members."""

    name = "databases"
    needs_sql = True
    uses_only_sql = True

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._serials = itertools.count()
        self._new_names = itertools.count()

    def step(self, session: Session) -> None:
        random, serial = session.random, next(self._serials)
        name = f"d{(serial // OPERATIONS_PER_NAME + random.randrange(ACTIVE_NAMES)) % NAMES}"
        (f,) = random.choices(list(WEIGHTS), list(WEIGHTS.values()))
        quota_bytes, is_lenient = random.choice(QUOTAS_BYTES), random.random() < LENIENT_SHARE
        requests: dict[str, dict[str, Any]] = {
            "create": {"quota_bytes": quota_bytes, "if_absent": is_lenient},
            "drop": {"if_exists": is_lenient},
            "quota": {"quota_bytes": quota_bytes},
            "swap": {"value": serial},
        }
        if serial // OPERATIONS_PER_PHASE % 2 and f in {"create", "drop", "quota"}:
            self._drop_on_a_stale_member(session)
        elif _perform(session, f, name, None, **requests.get(f, {})) and f in {"create", "drop"}:
            # Test the acknowledgement at once, on any member, before a later call hides its effect.
            _perform(session, "swap", name, None, value=serial)

    def _drop_on_a_stale_member(self, session: Session) -> None:
        """If a member serves no reads, send it a request to drop a database that it cannot know of.

        Every second phase has no other create, drop or quota request. A deposed leader serves these
        one at a time, and the first that it proposes blocks the rest, which would hide a wrong
        result.
        """
        stale, other = session.random.sample(session.cluster.servers, 2)
        if _is_current(session, stale) or not _is_current(session, other):
            return
        name = f"new{next(self._new_names) % NAMES}"
        if _perform(session, "create", name, other, quota_bytes=0, if_absent=True):
            _perform(session, "swap", name, other, value=next(self._serials))
            _perform(session, "drop", name, stale, if_exists=True)
            _perform(session, "read", name, other)
            _perform(session, "drop", name, other, if_exists=True)

    def close(self, session: Session) -> None:
        session.retry_until(partial(_perform, session, "list", "", None), within_s=SETUP_TIMEOUT_S)
        for number in range(NAMES):
            read = partial(_perform, session, "read", f"d{number}", None)
            if not session.retry_until(read, within_s=SETUP_TIMEOUT_S):
                raise RpcFailed("UNAVAILABLE", f"cannot read d{number} after all faults have ended")

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        del events
        return [check_databases(operations, time_limit_s=self.scale.check_limit_s)]


def _is_current(session: Session, node: NodeProcess) -> bool:
    """Return whether a member serves a linearizable read promptly."""
    try:
        session.client(node).revision(timeout_s=PROBE_S)
    except RpcFailed:
        return False
    return True


def _perform(session: Session, f: str, name: str, node: NodeProcess | None, **request: Any) -> bool:
    """Run and record one operation on ``node`` or any member. Return whether it has a result.

    "Exists" and "missing" count as results, so the checker verifies them too.
    """

    def call(client: EtcdClient) -> Reply:
        try:
            return Reply(_CALLS[f](session, client, name, **request))
        except RpcFailed as error:
            if error.code not in OUTCOME_BY_CODE:
                raise
            return Reply(OUTCOME_BY_CODE[error.code])

    key, reads_only = None if f == "list" else name, f in {"list", "read"}
    response = session.perform(f, call, key=key, value=request, reads_only=reads_only, node=node)
    return response is not None


def _manage(kind: Any, _session: Session, client: EtcdClient, name: str, **fields: Any) -> str:
    client.call(kind(name=name, **fields), TIMEOUT_S)
    return DONE


def _list(_session: Session, client: EtcdClient, _name: str) -> dict[str, int]:
    listed = client.call(sql.ListDatabasesRequest(), TIMEOUT_S).databases
    return {database.name: database.quota_bytes for database in listed if database.name != aging.DATABASE}


def _swap(session: Session, client: EtcdClient, name: str, value: int) -> list[int | None]:
    write = statement("REPLACE INTO register VALUES (1, ?)", value)
    *_, before, _ = SharedDatabase(name).execute(session, client, [*SCHEMA, READ, write])
    return before[0] if before else [None]


def _read(_session: Session, client: EtcdClient, name: str) -> list[int | None]:
    try:
        rows, _ = SharedDatabase(name).query(client, READ)
    except StatementRefused as error:
        if "no such table" not in str(error):
            raise
        rows = []
    return rows[0] if rows else [None]


def _grow(session: Session, client: EtcdClient, name: str) -> str:
    write = statement("INSERT INTO ballast VALUES (zeroblob(?))", GROWTH_BYTES)
    try:
        SharedDatabase(name).execute(session, client, [*SCHEMA, write])
    except StatementRefused as error:
        if QUOTA_TEXT not in str(error):
            raise
        return FULL
    return DONE


_CALLS: dict[str, Callable[..., Any]] = {
    "create": partial(_manage, sql.CreateDatabaseRequest),
    "drop": partial(_manage, sql.DropDatabaseRequest),
    "quota": partial(_manage, sql.SetQuotaRequest),
    "list": _list,
    "swap": _swap,
    "read": _read,
    "grow": _grow,
}
