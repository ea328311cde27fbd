"""Records the programs of the differential checker, and generates further ones for Django's blocks."""

from __future__ import annotations

import re
import signal
import sqlite3
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace

import dqlite_py
from tests.client.programs.contents import contents
from tests.compatibility.costs import measuring
from tests.compatibility.transcripts import Observation
from tests.session.interleaving.adapter_grammar import ENDLESS, QUERIES, SCHEMA, WRITE_KINDS
from tests.session.interleaving.adapters import ADAPTER_CLASSES
from tests.session.interleaving.campaign import find_difference
from tests.session.interleaving.comparison import Tally
from tests.session.interleaving.steps import Outcome, Program, Settings, Step, ordered

TIME_LIMIT_S = 0.2
TABLES = frozenset(("author", "book", "line"))
BLOCK_WRITES = (
    "UPDATE author SET fee = fee + 1 WHERE id = {}",
    "INSERT INTO book VALUES ({}, 1)",
    "INSERT INTO line (number) VALUES ({})",
)


def generate_blocks(seed):
    """Return requests of a site. Each is a block that reads and may write, while a second client commits."""
    random, steps = Random(f"{seed} blocks"), []

    def step(kind):
        if kind in ("write", "other"):
            return Step(int(kind == "other"), "write", random.choice(BLOCK_WRITES).format(random.randint(1, 3)))
        query = random.choice((*QUERIES[:3], f"SELECT fee FROM author WHERE id = {random.randint(1, 3)}"))
        return Step(0, kind, {"read": query, "time limit": ENDLESS}.get(kind, ""))

    for _ in range(3):
        middle = random.choices(("read", "other", "leader", "time limit"), (10, 10, 1, 1), k=random.randint(1, 3))
        ending = random.choice(((), ("write",), ("write", "read"), ("begin", "write", "commit")))
        steps += map(step, ("begin", "read", *middle, "read", *ending, "commit"))
    return Program(seed, "django", frozenset(), (Settings(), Settings()), tuple(steps))


def _observation(step, outcome, facts, cost):
    result = str(replace(outcome, message=""))
    return Observation(str(step), outcome.error, result, outcome.message, frozenset({step.kind, *facts}), cost)


class RecordingProduct:
    """Passes the checker's calls on to a cluster, and records their outcomes."""

    def __init__(self, product):
        self._product, self.transcript, self._facts = product, [], set()

    def __getattr__(self, name):
        return getattr(self._product, name)

    def connect(self, *arguments):
        client = self._product.connect(*arguments)

        def run(step):
            with measuring() as cost:
                outcome = client.run(step)
            if step.kind == "pragma" and "foreign_keys" in step.sql.lower() and outcome.in_transaction:
                self._facts.add("after foreign_keys in a transaction")
            self.transcript.append(_observation(step, outcome, self._facts, cost))
            return outcome

        return SimpleNamespace(run=run, close=client.close)

    def post(self, member, path, body):
        with measuring() as cost:
            response = self._product.post(member, path, body)
        self.transcript.append(Observation("a request", cost=cost))
        for statement, result in zip(body, response["results"], strict=False):
            error = result.get("error", "")
            self.transcript.append(
                Observation(str(statement), int(bool(error)), None if error else repr(result), error)
            )
        return response

    def run_shell(self, member, database, text):
        with measuring() as cost:
            code, output, errors = self._product.run_shell(member, database, text)
        action = ".restore" if text.startswith(".restore") else text  # its path differs between runs
        self.transcript.append(Observation(action, code, output, errors, cost=cost))
        return code, output, errors


def record_interleaved(product, program):
    """Run a program under the checker, which skips steps that would block, and compares the contents with a file."""
    product.move_leader(program.seed % 3)
    recording = RecordingProduct(product)
    finding = find_difference(recording, program, Tally())
    verdict = Observation("the comparison with sqlite3")
    if finding:
        verdict = replace(verdict, error=finding.difference.aspect, message=str(finding.difference))
    return [*recording.transcript, verdict]


class TimeLimit(Exception):
    """A signal handler has ended a query, as task queues do."""


@contextmanager
def _time_limit():
    def expire(*_):
        raise TimeLimit

    previous = signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, TIME_LIMIT_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)


def _tables_in(sql):
    """Return the tables that a statement may use. A change of the schema and a virtual table count as all."""
    words = re.findall(r"\w+", sql)
    if not words or words[0] not in ("SELECT", "INSERT", "UPDATE", "WITH"):  # a deletion can cascade
        return TABLES
    return TABLES.intersection(words) or TABLES


class ObservedAdapter:
    """A connection of a framework.

    ``read_committed`` returns the rows of each query in the committed state. All connections of a program share
    ``facts``, because an event on one of them can show much later on another. They also share
    ``commits``, which has the tables that each commit has written.
    """

    def __init__(self, adapter, read_committed, facts, commits):
        self._commits, self._uncommitted, self._commits_before_block = commits, set(), 0
        self._adapter, self._read_committed, self._facts = adapter, read_committed, facts
        # The results of the open block up to its first write, and the committed state at the time of each.
        self._reads, self._states, self._has_written = [], [], False

    def observe(self, step):
        was_open = self._adapter.raw.in_transaction or bool(self._adapter.blocks)
        with measuring() as cost:
            outcome = self._run(step)
        sets_keys = "foreign_keys =" in step.sql or (step.kind == "migrate" and "django" in self._facts)
        # Without autocommit, a migration sets the pragma again in the transaction that it has begun.
        if sets_keys and (was_open or (step.kind == "migrate" and self._adapter.raw.in_transaction)):
            self._facts.add("after foreign_keys in a transaction")
        if outcome.error == "KeyboardInterrupt" and self._adapter.raw.in_transaction:
            self._facts.add("after Ctrl-C in a transaction")
        facts = {*self._facts}
        if "django" in facts and self._adapter.blocks and not self._has_written:
            facts.update(self._facts_of_block(step, outcome))
        self._has_written |= step.kind in WRITE_KINDS and not outcome.error
        if outcome.is_conflict:
            facts.add("conflict")
            self._adapter.roll_back()
        self._record_commit(step, outcome)
        if not self._adapter.blocks:
            self._reads, self._states, self._has_written = [], [], False
        return _observation(step, outcome, facts, cost)

    def _record_commit(self, step, outcome):
        if step.kind in WRITE_KINDS and not outcome.is_conflict:
            self._uncommitted |= _tables_in(step.sql)
        if self._uncommitted and not self._adapter.raw.in_transaction:
            self._commits.append(self._uncommitted)
            self._uncommitted = set()

    def _facts_of_block(self, step, outcome):
        if not self._reads:
            self._commits_before_block = len(self._commits)
        changed = set().union(*self._commits[self._commits_before_block :])
        if step.kind == "read" and changed & _tables_in(step.sql):
            yield "changed table"
        if step.kind in (*WRITE_KINDS, "begin") and any(changed & _tables_in(sql) for sql, _ in self._reads):
            yield "repeats reads"
        if step.kind != "read" and not outcome.error:
            return
        if not self._explains_reads(state := self._read_committed()):
            yield "outdated"
        if not outcome.error:
            self._reads.append((step.sql, outcome.rows))
            self._states.append(state)
            if any(map(self._explains_reads, self._states)):
                yield "consistent"

    def _explains_reads(self, state):
        return all(state[sql] == rows for sql, rows in self._reads)

    def _run(self, step):
        if step.kind != "time limit":
            return self._adapter.run(step)
        try:
            with _time_limit():
                return self._adapter.run(step)
        except TimeLimit:
            return Outcome("TimeLimit")


def _rows_by_query(connection, program):
    queries = {step.sql: step for step in program.steps if step.kind == "read"}
    return {sql: _rows_or_none(connection, step) for sql, step in queries.items()}


def _rows_or_none(connection, step):
    try:
        return ordered(step, connection.execute(step.sql))
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
            raise
        return None  # the query is not valid in this state


def record_adapter(product, database, program):
    """Run a program of a framework. No file takes part, because a release may have allowed more than a file does."""
    product.move_leader(program.seed % 3)
    transcript, facts, commits = [], {program.interface}, []
    with closing(dqlite_py.connect(product.url(database), autocommit=True)) as observer:
        observer.executescript(SCHEMA)
        with ExitStack() as stack:
            connections, read_committed = [], partial(_rows_by_query, observer, program)
            for number, settings in enumerate(program.connections):
                adapter = ADAPTER_CLASSES[program.interface](product.url(database, number), settings.level)
                stack.callback(adapter.close)
                connections.append(ObservedAdapter(adapter, read_committed, facts, commits))
            for step in program.steps:
                if step.kind == "leader":
                    product.move_leader((product.leader() + 1) % 3)
                    transcript.append(Observation(str(step)))
                    commits.append(TABLES)  # a new leader does not know which tables were written
                else:
                    transcript.append(connections[step.connection].observe(step))
        return [*transcript, Observation("the final contents", result=contents(observer), facts=frozenset(facts))]
