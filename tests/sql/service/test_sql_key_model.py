"""Idempotency records under random requests, duplicates, floods, rollbacks and older leaders.

The model is the list of requests that have taken effect. An older leader runs the module
``sql/keys.py`` of the second release on the same table; that of the first differs in an import.
"""

from __future__ import annotations

import random
import runpy
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

import apsw
import pytest

from dqlite_py.errors import DqliteError, OutcomeUnknown
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service import idempotency, idempotency_table
from dqlite_py.sql.service.idempotency_table import IdempotencyTable
from harness.released import SECOND, source
from tests.kit.simulation.sql_cluster import statement

KEPT_ENTRIES, RECORD_BYTES, RESPONSE_BYTES = 150, 6_000, 100_000
USERS = ("alice", "bob", "carol")


class KeyedRequest(NamedTuple):
    key: str
    user: str
    response: bytes
    is_commit: bool
    client: str = ""  # set for a sequenced key
    number: int = 0

    @property
    def fingerprint(self) -> bytes:
        return b"" if self.is_commit else idempotency.fingerprint(self.key.encode())


@pytest.fixture(scope="module")
def released() -> Iterator[dict[str, Any]]:
    """The globals of the released module, whose errors must not replace today's on the wire."""
    registry = dict(DqliteError.registry)
    DqliteError.registry.clear()
    with pytest.MonkeyPatch.context() as patch:
        # The released module imports this name for its annotations.
        patch.setattr("dqlite_py.replica.contract.Session", object, raising=False)
        module = runpy.run_path(str(source(SECOND) / "dqlite_py/sql/keys.py"))
    DqliteError.registry.update(registry)
    module["find"].__globals__["KEPT_ENTRIES"] = KEPT_ENTRIES
    yield module
    DqliteError.registry.update(registry)


@pytest.fixture
def session(monkeypatch: pytest.MonkeyPatch) -> Iterator[apsw.Connection]:
    monkeypatch.setattr(idempotency, "RETAINED_ENTRIES", KEPT_ENTRIES)
    monkeypatch.setattr(idempotency_table, "MAX_RECORD_BYTES", RECORD_BYTES)
    monkeypatch.setattr(idempotency_table, "MAX_RESPONSE_BYTES", RESPONSE_BYTES)
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL; CREATE TABLE t(a)")
        yield connection


class ModelLeader:
    """Runs requests as the writer does: each in a savepoint, several in one log entry."""

    def __init__(self, session: apsw.Connection, released: dict[str, Any]) -> None:
        self.session, self.released = session, released
        self.is_older = False
        self.newest = 1
        self.has_written = False
        self.batch = idempotency.RecordBatch()
        self.executed: set[str] = set()
        self.highest: dict[str, int] = {}  # the highest number that each client has executed

    @property
    def is_adopted(self) -> bool:
        """Whether the current version has written to the table. Until then no order is enforced."""
        return bool(self.session.execute("SELECT 1 FROM sqlite_schema WHERE type = 'trigger'").get)

    def end_entry(self, entries: int = 1) -> None:
        self.batch.write(self.session, self.newest)
        if self.has_written:
            self.newest, self.has_written = self.newest + entries, False

    def plain(self, name: str, user: str = "alice", response: bytes = b"ok") -> KeyedRequest:
        return KeyedRequest(f"{2 * self.newest}:{name}", user, response, is_commit=False)

    def deliver(self, request: KeyedRequest, *, is_undone: bool = False) -> str:
        """Return what happened to one copy of a request, after checking it against the model."""
        if request.is_commit:
            self.end_entry()  # a commit has an entry of its own
        self.session.execute("SAVEPOINT request")
        mark = len(self.batch.history)
        try:
            outcome = self._run(request)
        except (OutcomeUnknown, apsw.ConstraintError):
            outcome = "unknown"
        except self.released["InvalidKey"]:  # how an older leader reports an evicted response
            outcome = "unknown"
        if outcome == "unknown" or is_undone:
            self.session.execute("ROLLBACK TO request")
            self.batch.roll_back_to(mark)
        elif outcome == "executed":
            assert request.key not in self.executed, "it ran twice"
            highest = self.highest.get(request.client, 0)
            assert request.number >= highest or not self.is_adopted, "it overtook a later one"
            self.executed.add(request.key)
            self.highest[request.client] = max(highest, request.number)
            self.has_written = True
        self.session.execute("RELEASE request")
        if request.is_commit:
            self.end_entry()
        return outcome

    def _run(self, request: KeyedRequest) -> str:
        session, key, fingerprint = self.session, request.key, request.fingerprint
        batch = None if request.is_commit else self.batch
        if self.is_older:
            known = self.released["find"](session, key, self.newest, fingerprint)
        else:
            known = idempotency.find_record(session, key, fingerprint, request.user, batch)
        if known is not None:
            assert key in self.executed
            assert known[1] == request.response
            return "repeated"
        if request.is_commit and request.number >= self.highest.get(request.client, 0):
            assert key not in self.executed, "a driver would conclude that it was not committed"
        record = key, self.newest, fingerprint, request.response
        if self.is_older:
            self.released["store"](session, *record)
        else:
            idempotency.store_record(session, *record, request.user, batch=batch)
        return "executed"


def new_request(rng: random.Random, leader: ModelLeader, clients: list[KeyedRequest]) -> KeyedRequest:
    is_commit = rng.random() < 0.15
    size = 0 if is_commit else rng.choice((5, 5, 5, 70, 300, 5_000, 40_000))
    response = rng.randbytes(size)
    user, name = rng.choice(USERS), rng.randbytes(16).hex()
    if rng.random() < 0.4:
        padding = "x" * (0 if is_commit else rng.choice((0, 0, 0, 900)))
        return leader.plain(name + padding, user, response)._replace(is_commit=is_commit)
    place = rng.randrange(len(clients) + 1) if rng.random() < 0.7 else len(clients)
    if place == len(clients):
        clients.append(KeyedRequest("", user, b"", False, f"{2 * leader.newest}:seq:{name}:"))
    last = clients[place]
    number = last.number + 1
    key = f"{last.client}{number:016x}"
    clients[place] = request = KeyedRequest(key, last.user, response, is_commit, last.client, number)
    del clients[:-12]
    return request


def assert_accounting_is_exact(session: apsw.Connection) -> None:
    def sizes(table: IdempotencyTable) -> dict[Any, int]:
        return {name: pool.size_bytes for name, pool in table.pools.items() if pool.size_bytes}

    with session:
        table = IdempotencyTable.load(session, KEPT_ENTRIES)
        saved, saved_bytes = sizes(table), table.size_bytes
        session.execute("SAVEPOINT recount")
        table.migrate(KEPT_ENTRIES)
        session.execute("ROLLBACK TO recount; RELEASE recount")
    assert saved == sizes(table)
    assert abs(saved_bytes - table.size_bytes) <= 8 * 4096  # splits and merges since it measured


SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 100))]


@pytest.mark.parametrize("seed", SEEDS)
def test_no_request_runs_twice_or_after_a_later_one(
    session: apsw.Connection, released: dict[str, Any], seed: int
) -> None:
    rng, leader = random.Random(seed), ModelLeader(session, released)
    has_older_leaders = leader.is_older = seed % 2 == 1
    clients: list[KeyedRequest] = []
    sent: list[KeyedRequest] = []
    outcomes: Counter[str] = Counter()
    for step in range(2500):
        if rng.random() < 0.5 or not sent:
            sent.append(new_request(rng, leader, clients))
            if rng.random() < 0.85:  # or else it is delayed
                outcomes[leader.deliver(sent[-1], is_undone=rng.random() < 0.05)] += 1
        else:
            recent = sent[-rng.choice((3, 40, 400, len(sent))) :]
            outcomes[leader.deliver(rng.choice(recent))] += 1
        if rng.random() < 0.4:
            leader.end_entry(rng.choice((1,) * 60 + (100, 400)))
        if has_older_leaders and rng.random() < 0.01:
            leader.end_entry()
            leader.is_older = not leader.is_older
        if not leader.is_older and step % 50 == 0:
            assert_accounting_is_exact(session)
            leader.end_entry()
            assert leader.deliver(leader.plain(f"new{step}")) == "executed"
        if not has_older_leaders:
            assert session.pragma("page_count") * 4096 < 3 * (RECORD_BYTES + RESPONSE_BYTES)
    assert min(outcomes[kind] for kind in ("executed", "repeated", "unknown")) > 100, outcomes


def sequenced(client: int, number: int, user: str = "alice", response: bytes = b"ok") -> KeyedRequest:
    prefix = f"2:seq:{client:032x}:"
    return KeyedRequest(f"{prefix}{number:016x}", user, response, False, prefix, number)


def test_a_client_has_one_record_however_much_it_writes(session: Any, released: Any) -> None:
    leader = ModelLeader(session, released)
    for number in range(1, 500):
        leader.deliver(sequenced(1, number, response=bytes(number * 37 % 700)))
        leader.end_entry()
    assert session.execute("SELECT count(*) FROM _dqlite_requests WHERE key GLOB '2:*'").get == 1
    assert idempotency.idempotency_table_bytes(session) < 4 * 4096


@pytest.mark.parametrize("response_bytes", [2, 1_000, 30_000])
@pytest.mark.parametrize(("user", "is_sequenced"), [("bob", False), ("bob", True), ("alice", False)])
def test_a_flood_evicts_its_own_records(
    session: Any, released: Any, user: str, is_sequenced: bool, response_bytes: int
) -> None:
    leader, response = ModelLeader(session, released), bytes(response_bytes)
    victim, unsent = sequenced(0, 1, response=response), sequenced(1, 1)
    leader.deliver(victim)
    flood = []
    for number in range(2, 300):
        request = leader.plain(str(number), user, response)
        if is_sequenced:
            request = request._replace(key=f"{2 * leader.newest}:seq:{number:032x}:{1:016x}")
        flood.append(request)
        assert leader.deliver(request) == "executed"
        if number % 5 == 0:
            leader.end_entry()
    assert leader.deliver(flood[0]) == "unknown"
    assert leader.deliver(flood[-1]) == "repeated"
    assert (leader.deliver(victim), leader.deliver(unsent)) == ("repeated", "executed")


def test_a_record_is_only_for_its_user(session: Any, released: Any) -> None:
    leader = ModelLeader(session, released)
    for request in (leader.plain("key"), sequenced(1, 1)):
        leader.deliver(request)
        with pytest.raises(idempotency.InvalidKey):
            leader.deliver(request._replace(user="bob"))
    with pytest.raises(idempotency.InvalidKey):
        leader.deliver(sequenced(1, 2, "bob"))


def test_the_table_of_a_release_shrinks_in_steps(session: Any, released: Any) -> None:
    leader = ModelLeader(session, released)
    leader.is_older = True
    old = [leader.plain(str(number), response=bytes(40_000)) for number in range(250)]
    for request in old:
        leader.deliver(request)
    leader.end_entry()
    leader.is_older = False
    idempotency.migrate_table(session)
    assert idempotency.idempotency_table_bytes(session) > 10_000_000
    pages = [session.pragma("page_count")]
    for number in range(1, 15):
        leader.deliver(sequenced(1, number))
        leader.end_entry()
        pages.append(session.pragma("page_count"))
    assert pages[-1] * 4096 < 2 * RESPONSE_BYTES
    assert pages[0] - pages[1] < 1024  # a transaction above 4 MiB would rule out a downgrade
    assert {leader.deliver(request) for request in old} <= {"unknown", "repeated"}


def test_a_request_that_an_older_leader_ran_late_does_not_hide_an_expired_one(session: Any, released: Any) -> None:
    leader = ModelLeader(session, released)
    leader.is_older = True
    for request in (sequenced(1, 2), sequenced(1, 1), sequenced(2, 1)):
        leader.deliver(request)
        leader.end_entry(KEPT_ENTRIES + 1 if request.number == 1 else 1)
    leader.is_older = False
    assert leader.deliver(sequenced(1, 2)) == "unknown"


def test_a_batch_loads_and_saves_the_state_once(session: Any, released: Any) -> None:
    leader, executed = ModelLeader(session, released), []
    leader.deliver(leader.plain("first"))
    leader.end_entry()
    session.exec_trace = lambda _cursor, sql, _bindings: executed.append(sql) or True
    requests = [leader.plain(str(number)) for number in range(20)]
    assert [leader.deliver(request) for request in requests * 2] == ["executed"] * 20 + ["repeated"] * 20
    leader.end_entry()
    assert sum("'state'" in sql for sql in executed) == 2
    assert {leader.deliver(request) for request in requests} == {"repeated"}


@pytest.mark.parametrize("text_bytes", [0, 100, 200, 20_000, 3_000_000])
def test_the_fingerprint_of_statements_is_that_of_the_releases(text_bytes: int) -> None:
    named = pb.Parameters(named={name: pb.Value(real=-0.0) for name in "zyxabc"})
    with_unknown_field = pb.Statement.FromString(b"\x78\x01\x0a\x01a")
    statements = [statement("a", ["x" * text_bytes, None]), pb.Statement(), pb.Statement(parameters=[named])]
    for listed in ([], statements, [with_unknown_field]):
        encoded = pb.ExecuteRequest(statements=listed).SerializeToString(deterministic=True)
        assert idempotency.statements_fingerprint(listed) == idempotency.fingerprint(encoded)
