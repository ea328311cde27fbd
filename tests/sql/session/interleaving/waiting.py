"""Programs that wait: between the rows of a cursor, inside a transaction, or for a stalled server.

Each step runs on a file and then on a server with default settings. Every write changes the result of every query,
so both sides must have the same conflicts.

``python -m tests.sql.session.interleaving.waiting SEED ...`` prints each seed's first difference as JSON.
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random

import dqlite_py
from harness.processes import Cluster
from harness.products import Options
from tests.sql.session.interleaving.interfaces import TIMEOUT_S, Awaited, awaited
from tests.sql.session.interleaving.model import HAS_AUTOCOMMIT
from tests.sql.session.interleaving.steps import Difference, Outcome, Step, failure

STEPS, ACCOUNTS = 60, 100  # no cursor reaches its end
PAUSE_S = 11  # longer than a server waits for a silent client
LONG_STALL_S = 30  # longer than the driver waits; the stall ends when the program gets an error
MODES = [{"isolation_level": level} for level in ("", "DEFERRED", "IMMEDIATE", None)]
MODES += [{"autocommit": False}, {"autocommit": False}, {"autocommit": True}] * HAS_AUTOCOMMIT
STATE = "(SELECT sum(balance) FROM account), (SELECT count(*) FROM sqlite_master WHERE name LIKE 'spare%')"
SCHEMA = f"""
    CREATE TABLE account (id INTEGER PRIMARY KEY, balance);
    CREATE TABLE payment (number);
    INSERT INTO account VALUES {", ".join(f"({number}, 0)" for number in range(ACCOUNTS))};
    {"".join(f"CREATE TABLE spare{number} (a);" for number in range(STEPS // 5))}"""
CONTENTS = (f"SELECT {STATE}", "SELECT * FROM account", "SELECT * FROM payment ORDER BY 1")
WAITS = (None, None, "pause", "stall")  # by seed
_DATABASE_NUMBERS = count()


def generate(seed):
    """Return the modes of the connections, and the steps."""
    random, steps, spares = Random(seed), [], list(range(STEPS // 5))
    modes = [random.choice(MODES) for _ in range(random.choice((2, 2, 3)))]
    kinds = {"read": 4, "open": 3, "write": 6, "many": 1, "ddl": 2, "begin": 2, "commit": 5, "rollback": 2, "close": 2}
    connection = 0
    for kind in random.choices(list(kinds), list(kinds.values()), k=STEPS):
        connection = connection if random.random() < 0.6 else random.randrange(len(modes))
        update = f"UPDATE account SET balance = balance + 1 WHERE id = {random.randrange(3)}"
        sql = {
            "write": random.choice((update, update, f"WITH one AS (SELECT 1) {update}")),
            "many": "UPDATE account SET balance = balance + 1 WHERE id = ?",
            "begin": random.choice(("BEGIN", "BEGIN IMMEDIATE")),
            "ddl": f"DROP TABLE spare{spares.pop()}" if kind == "ddl" and spares else update,
        }.get(kind, "")
        steps.append(Step(connection, kind, sql))
    at, closings = random.randrange(STEPS), [Step(number, "close") for number in range(len(modes))]
    update = "UPDATE account SET balance = balance + 1"
    if WAITS[seed % len(WAITS)] == "pause":
        steps[at:at] = [*closings, Step(0, "begin", "BEGIN IMMEDIATE"), Step(0, "write", update), Step(0, "pause")]
        steps.insert(at + len(closings) + 3, Step(1, "write", update))
    elif WAITS[seed % len(WAITS)] == "stall":
        stall = random.choice((1, LONG_STALL_S, LONG_STALL_S)), random.choice(("write", "commit", "commit"))
        steps[at:at] = [*closings, Step(0, "stall", values=stall)]
    return modes, [*steps, *closings]


class Side:
    """One connection, to the file or to the server."""

    def __init__(self, connection):
        self.connection, self._cursor, self._has_dropped = connection, None, False

    def run(self, step):
        try:
            outcome = Outcome(rows=self._call(step))
        except sqlite3.Error as error:
            outcome = failure(error)
        outcome.in_transaction = self.connection.in_transaction
        return outcome

    def _call(self, step):
        connection = self.connection
        if step.kind == "open" and self._cursor is None:
            self._cursor = connection.execute(f"SELECT id, {STATE} FROM account ORDER BY id")
        if step.kind in ("open", "read", "ddl") and self._cursor is not None:  # SQLite would refuse DROP TABLE
            return [self._cursor.fetchone()[0]]  # SQLite does not define whether later rows show a change
        if step.kind == "read":
            return connection.execute(f"SELECT {STATE}").fetchall()
        if step.kind == "begin" and connection.in_transaction:  # SQLite would take the lock, and then fail
            return []
        if step.kind == "many":
            connection.executemany(step.sql, [(1,), (2,)])
        elif step.sql:
            self._has_dropped |= step.kind == "ddl"
            connection.execute(step.sql)
        else:
            self.end("rollback" if step.kind == "rollback" else "commit", closes=step.kind == "close")
        return []

    def end(self, verb, *, closes):
        closes |= self._has_dropped and verb == "rollback"  # SQLite would abort the query
        self._has_dropped = False
        if closes and self._cursor is not None:
            self._cursor.close()
            self._cursor = None
        if getattr(self.connection, "autocommit", None) is not True:
            getattr(self.connection, verb)()
        elif self.connection.in_transaction:
            self.connection.execute(verb)


def pay(side, number, before):
    """Store a payment as a program for a file does, which retries after OperationalError. Call ``before`` each call."""
    for _ in range(10):
        try:
            before("write")
            side.connection.execute("INSERT INTO payment VALUES (?)", (number,))
            before("commit")
            side.end("commit", closes=False)
        except sqlite3.OperationalError:
            before("rollback")
            side.end("rollback", closes=False)
        else:
            return
    raise AssertionError("no attempt has succeeded")


class Server:
    """One server with default settings, but frequent checks of busy timeouts."""

    def __init__(self, stack, directory):
        options = Options(extra=("--heartbeat-interval=20",))
        self.directory = directory
        cluster = stack.enter_context(Cluster(None, 1, options=options, directory=directory)).start()
        self._member, self._port = cluster.members[0], cluster.endpoints[0].rpartition(":")[2]

    @classmethod
    @contextmanager
    def started(cls, directory):
        with ExitStack() as stack:
            yield cls(stack, directory)

    def compare(self, modes, steps):
        """Run a program, and return how many steps had a conflict. Raises Difference."""
        name = f"waiting{next(_DATABASE_NUMBERS)}"
        path = self.directory / f"{name}.db"
        # With two addresses, the driver gives up on a silent server sooner.
        url = f"dqlite://127.0.0.1,localhost:{self._port}/{name}?create=true&timeout_s={TIMEOUT_S}"
        with ExitStack() as stack:
            owners = [sqlite3.connect(path, isolation_level=None), dqlite_py.connect(url, isolation_level=None)]
            owners[0].execute("PRAGMA journal_mode = WAL")
            for owner in owners:
                stack.enter_context(closing(owner)).executescript(SCHEMA)
            pairs = [
                _connect(stack, path, url, mode, is_async=at == steps[0].connection) for at, mode in enumerate(modes)
            ]
            conflicts = 0
            for number, step in enumerate(steps):
                if step.kind == "pause":
                    time.sleep(PAUSE_S)
                elif step.kind == "stall":
                    pay(pairs[0][0], number, lambda _: None)
                    self._pay_during_stall(url, modes[0], number, *step.values)
                    _require_same_contents(step, owners)
                else:
                    conflicts += _compare_step(step, *pairs[step.connection])
            _require_same_contents(None, owners)
        return conflicts

    def _pay_during_stall(self, url, mode, number, duration_s, moment):
        timer = threading.Timer(duration_s, self._member.resume)

        def stall(call):
            if call == moment and timer.ident is None:
                self._member.pause()
                timer.start()
            elif call == "rollback":
                resume()

        def resume():
            timer.cancel()
            self._member.resume()
            time.sleep(1)  # as a program's backoff

        with closing(dqlite_py.connect(url, **mode, timeout_s=3)) as connection:
            try:
                pay(Side(connection), number, stall)
            except dqlite_py.OutcomeUnknown:  # a program for a file stops here, and its operator checks the data
                resume()
                connection.rollback()
                missing = "SELECT ?1 WHERE ?1 NOT IN (SELECT number FROM payment)"
                connection.execute(f"INSERT INTO payment {missing}", (number,))
                connection.commit()
            finally:
                resume()


def _connect(stack, path, url, mode, *, is_async):
    file = stack.enter_context(closing(sqlite3.connect(path, timeout=0, **mode)))
    if is_async:  # its event loop does not run during a pause
        loop = stack.enter_context(asyncio.Runner())
        product = Awaited(loop.run(awaited(dqlite_py.aconnect(url, **mode))), loop)
    else:
        product = dqlite_py.connect(url, **mode)
    return Side(file), Side(stack.enter_context(closing(product)))


def _compare_step(step, file, product):
    """Run a step on both sides, and return whether it had a conflict, after which the program rolls back."""
    expected = file.run(step)
    # A server releases the lock of a refused write asynchronously.
    product.connection.execute(f"PRAGMA busy_timeout = {0 if expected.is_conflict else 5000}").fetchall()
    found = product.run(step)
    if found.is_conflict != expected.is_conflict:
        raise Difference("conflict", step, found, expected)
    if aspects := found.differences(expected, ("error",) if found.is_conflict else ()):
        raise Difference(aspects[0], step, found, expected)
    if found.is_conflict:
        for side in (file, product):
            side.end("rollback", closes=True)
    return found.is_conflict


def _require_same_contents(step, owners):
    for sql in CONTENTS:
        expected, found = (owner.execute(sql).fetchall() for owner in owners)
        if found != expected:
            raise Difference("contents", step, found, expected)


def main(seeds):
    print(dqlite_py.__file__)
    with tempfile.TemporaryDirectory() as directory, Server.started(Path(directory)) as server:
        for seed in map(int, seeds):
            modes, steps = generate(seed)
            try:
                server.compare(modes, steps)
            except Difference as difference:
                at = next((at for at, step in enumerate(steps) if step is difference.step), len(steps))
                step = difference.step or Step(0, "end")
                found = {"after": steps[at - 1].kind, "mode": modes[step.connection], "kind": step.kind}
                print(json.dumps({"seed": seed, **found, "aspect": difference.aspect, "text": str(difference)}))


if __name__ == "__main__":
    main(sys.argv[1:])
