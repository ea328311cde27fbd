"""A differential runner: one random program on a cluster and on sqlite3, compared step by step."""

from __future__ import annotations

import re
import sqlite3
from contextlib import ExitStack, closing
from random import Random

import dqlite_py
from tests.client.programs.contents import TABLES, assert_same, contents, typed
from tests.client.programs.functions import register_functions
from tests.client.programs.generator import COMMIT, ROLLBACK, WORDS, Step, StepGenerator, run_step
from tests.sql.service.changes.feed_copy import apply_changes

TIMEOUT_S = 60
LAST_CHANGE = "CREATE TABLE the_end(a)"
RESULT_BYTES = 15 << 20  # nearly the limit on a result inside a transaction (docs/limits.md)
REPLAYED_BYTES = 3 << 20  # the driver may be unable to replay a larger transaction


class ComparedClient:
    """A connection to the cluster, a matching one to the model, and a generator of their steps."""

    def __init__(self, stack, url, path, random, *, temporary, functions):
        self._functions = functions
        self._stack, self._url, self._path = stack, url, path
        self._level = random.choice(("DEFERRED", None))
        self._connect()
        self.generator = StepGenerator(random, self.model, temporary=temporary, functions=functions)
        self.others_were_active = False

    def _connect(self):
        self.real = dqlite_py.connect(self._url, isolation_level=self._level, timeout=TIMEOUT_S)
        self.model = sqlite3.connect(self._path, isolation_level=self._level, cached_statements=0)
        for end in (self.real, self.model):
            self._stack.callback(end.close)
            if self._functions:
                register_functions(end)
        self.model.execute("PRAGMA synchronous = OFF")
        self.versions = self.data_versions()
        self.committed_temporary_names = []

    def reconnect(self):
        """Replace both connections, which drops their temporary objects."""
        for end in (self.real, self.model):
            end.close()
        self._connect()
        self.generator.use_model(self.model)

    def temporary_names(self):
        rows = self.model.execute("SELECT name FROM sqlite_temp_schema WHERE name NOT GLOB 'sqlite_*'")
        return [name for (name,) in rows]

    @property
    def loses_temporary_objects(self):
        """Whether the committed objects are too large for the copy that survives a failover."""
        return bool(self.committed_temporary_names) and self.real.session.temporary_tables.copy is None

    def assert_temporary_objects_are_lost(self):
        for name in self.committed_temporary_names * 2:
            found = run_step(self.real, Step(f"SELECT * FROM {name}"))
            assert found[0] == "OperationalError" and "were lost" in found[1], found

    def data_versions(self):
        return [end.execute("PRAGMA data_version").fetchone()[0] for end in (self.real, self.model)]


class Comparison:
    """Two clients on different members that alternate, between transactions, on one database."""

    def __init__(self, cluster, directory, seed, *, kills, temporary=False, functions=False):
        self._functions = functions
        self._temporary = temporary
        self._cluster, self._seed, self._kills = cluster, seed, kills
        self._path = directory / f"model{seed}.sqlite"
        self._random = Random(seed)
        self._history = []
        self._transaction_bytes = 0
        self._stack = ExitStack()
        self._clients = []

    def run(self, length):
        """Run about ``length`` steps, then check the members, the feed, a dump and a restore."""
        with self._stack:
            admin = self._connect("")
            self._switch_the_feed_on(admin)
            feed = self._stack.enter_context(closing(admin.changes()))
            self._clients = [
                ComparedClient(
                    self._stack,
                    self._url(""),
                    self._path,
                    self._random,
                    temporary=self._temporary,
                    functions=self._functions,
                )
                for _ in range(2)
            ]
            try:
                while len(self._history) < length:
                    self._run_client_steps(self._random.choice(self._clients))
                self._check_copies(admin, feed)
            except Exception as error:
                error.add_note("\n".join([f"seed {self._seed}, last steps:", *self._history[-80:]]))
                raise
        self._path.unlink()

    def _switch_the_feed_on(self, admin):
        """First roll back a migration, so that the pragma reuses one of its schema versions."""
        created = [f"CREATE TABLE undone{n}(a)" for n in range(self._random.choice((1, 2, 2, 3)))]
        for sql in ("PRAGMA user_version = 0", "BEGIN", *created, "ROLLBACK"):
            admin.execute(sql)
        admin.execute("PRAGMA change_log = ON")

    def _url(self, suffix, endpoints=None):
        endpoints = endpoints or self._random.sample(self._cluster.endpoints, 3)
        return f"dqlite://{','.join(endpoints)}/p{self._seed}{suffix}?create=true"

    def _connect(self, suffix, endpoints=None):
        url = self._url(suffix, endpoints)
        connection = dqlite_py.connect(url, autocommit=True, timeout=TIMEOUT_S)
        if self._functions:
            register_functions(connection)
        return self._stack.enter_context(closing(connection))

    def _run_client_steps(self, client):
        # With a stale schema or statement, sqlite3 begins a transaction before it finds an error.
        client.model.execute("SELECT 1 FROM sqlite_schema").fetchall()
        for _ in range(self._random.randrange(1, 20)):
            for step in client.generator.steps():
                self._compare(client, step)
                if self._random.random() < 0.01:
                    self._change_leader()
            if self._random.random() < 0.1:
                self._check_data_version(client)
        if client.model.in_transaction and self._random.random() < 0.1 and not client.temporary_names():
            self._check_dump(client.real, contents(client.model, WORDS))
            self._transaction_bytes += REPLAYED_BYTES
        self._compare(client, Step(COMMIT))
        self._compare(client, Step(ROLLBACK))  # a deferred foreign key may have failed the commit

    def _compare(self, client, step):
        self._history.append(f"client {self._clients.index(client)}: {step!r}")
        for other in self._clients:
            other.others_were_active |= other is not client
        found, expected = run_step(client.real, step), run_step(client.model, step)
        large_bytes = sum(map(int, re.findall(r"(?:str|bytes)\\?', (\d+)", repr(expected))))
        is_over_limit = (client.model.in_transaction or client.committed_temporary_names) and large_bytes > RESULT_BYTES
        if found != expected and not (is_over_limit and found[0] == "DataError"):
            raise AssertionError(f"cluster: {found!r:.1000}\nsqlite3: {expected!r:.1000}")
        step_bytes = len(repr(step.parameters)) + len(repr(found)) + 2 * large_bytes + 3000
        is_open = client.model.in_transaction
        self._transaction_bytes = self._transaction_bytes + step_bytes if is_open else 0
        if self._temporary and not is_open:
            client.committed_temporary_names = client.temporary_names()

    def _change_leader(self):
        if self._transaction_bytes > REPLAYED_BYTES:
            return
        losers = [client for client in self._clients if client.loses_temporary_objects]
        if any(client.model.in_transaction for client in losers):
            return
        cluster = self._cluster
        leader = cluster.wait_leader()
        others = [member for member in cluster.members if member is not leader]
        if self._kills and self._random.random() < 0.1:
            self._history.append("the leader is killed")
            leader.kill()
            cluster.wait_leader(others)
            leader.restart()
        else:
            self._history.append("the leadership moves")
            cluster.move_leader_to(self._random.choice(others))
        for client in losers:
            client.assert_temporary_objects_are_lost()
            client.reconnect()
        for client in self._clients:
            client.others_were_active = True  # a new leader may write, and a commit may be retried

    def _check_data_version(self, client):
        before, client.versions = client.versions, client.data_versions()
        changed, model_changed = (old != new for old, new in zip(before, client.versions, strict=True))
        assert changed or not model_changed, "data_version missed another connection's commit"
        assert client.others_were_active or not changed, "data_version changed by itself"
        client.others_were_active = False

    def _check_copies(self, admin, feed):
        if self._temporary:
            self._clients[0].reconnect()
        model = self._clients[0].model
        for end in (admin, model):
            end.execute(LAST_CHANGE)
        model.commit()
        expected = contents(model, WORDS)
        for endpoint in self._cluster.endpoints:
            member = self._connect("", [endpoint])
            assert_same(contents(member, WORDS), expected, f"member {endpoint}")
            assert member.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        self._check_feed(feed, model)
        self._check_dump(admin, expected)
        copy = self._connect("copy")
        admin.backup(copy)
        assert_same(contents(copy, WORDS), expected, "backup and restore")
        copy.restore(model)
        assert_same(contents(copy, WORDS), expected, "restore of the model")

    def _check_dump(self, connection, expected):
        with closing(sqlite3.connect(":memory:")) as copy:
            register_functions(copy)
            copy.executescript("\n".join(connection.iterdump()))
            assert_same(contents(copy, WORDS), expected, "dump")

    def _check_feed(self, feed, model):
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as copy:
            register_functions(copy)
            for event in feed:
                apply_changes(copy, event.changes)
                if any(change.get("sql") == LAST_CHANGE for change in event.changes):
                    break
            assert_same(_ordinary_rows(copy), _ordinary_rows(model), "copy from the feed")


def _ordinary_rows(connection):
    """Return what a feed carries: it omits virtual tables, and the rowids of tables with a key."""
    tables = [name for name, kind, _ in connection.execute(TABLES).fetchall() if kind == "table"]
    rows = {name: typed(connection.execute(f"SELECT * FROM {name}")) for name in tables}
    return {name: sorted(found, key=repr) for name, found in rows.items()}
