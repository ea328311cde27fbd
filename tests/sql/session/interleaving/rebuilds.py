"""Random sequences of table rebuilds, with ``PRAGMA foreign_keys`` read, set and restored as by migration tools.

A program acts on the values that it reads, so it sends other statements where foreign keys are on by default. It must
still keep every row that it keeps on a file. Unless it has read such a default, its results must equal the file's.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from random import Random

import dqlite_py
from dqlite_py.sql.session import admin
from tests.sql.session.interleaving.interfaces import REDIRECTED_DATABASE
from tests.sql.session.interleaving.steps import Settings, Step

READS = ("PRAGMA foreign_keys", "pragma main.FOREIGN_KEYS", "SELECT * FROM pragma_foreign_keys")
BLOCKS = (("BEGIN", "COMMIT"), ("BEGIN IMMEDIATE", "COMMIT"), ("SAVEPOINT a", "RELEASE a"), ("BEGIN", "ROLLBACK"))
REBUILD = (
    "CREATE TABLE new_owner (id INTEGER PRIMARY KEY)",
    "INSERT INTO new_owner SELECT id FROM owner",
    "DROP TABLE owner",
    "ALTER TABLE new_owner RENAME TO owner",
)
SCHEMA = """DROP TABLE IF EXISTS pet; DROP TABLE IF EXISTS owner; CREATE TABLE owner (id INTEGER PRIMARY KEY);
    CREATE TABLE pet (id, owner REFERENCES owner ON DELETE {}); INSERT INTO owner VALUES (1)"""
OWNED_PETS = "SELECT id FROM pet WHERE owner"
MIGRATIONS, MAX_DEPTH = 3, 3


class MigrationTool:
    """The program of a seed. ``execute`` runs a statement and returns its rows."""

    def __init__(self, seed, execute):
        self._random, self._execute = Random(seed), execute
        self.statements, self.has_read_default = [], False
        self._in_transaction = self._has_set = False

    def run(self, between_migrations=lambda: None):
        for number in range(MIGRATIONS):
            self._send(f"INSERT INTO pet VALUES ({number}, 1)")
            if self._random.random() < 0.25:
                self._set(self._random.random() < 0.7)
            self._migrate(self._random.randint(0, MAX_DEPTH))
            between_migrations()
        return self

    def _send(self, sql):
        self.statements.append(sql)
        return self._execute(sql)

    def _set(self, is_on):
        self._has_set |= not self._in_transaction
        self._send(f"PRAGMA foreign_keys = {'ON' if is_on else 'OFF'}")

    def _migrate(self, depth):
        if depth:
            self._random.choice([self._in_block, self._restoring, self._restoring, self._blindly])(depth - 1)
            return
        for sql in REBUILD:
            self._send(sql)

    def _in_block(self, depth):
        was_open, self._in_transaction = self._in_transaction, True
        begin, end = BLOCKS[2] if was_open else self._random.choice(BLOCKS)
        self._send(begin)
        self._migrate(depth)
        self._send(end)
        self._in_transaction = was_open

    def _restoring(self, depth):
        wanted, always_sets, always_restores = (self._random.random() < share for share in (0.2, 0.3, 0.5))
        self.has_read_default |= not self._has_set
        ((before,),) = self._send(self._random.choice(READS))
        if always_sets or before != wanted:
            self._set(wanted)
        self._migrate(depth)
        if always_restores or before != wanted:
            self._set(before)

    def _blindly(self, depth):
        self._set(False)
        self._migrate(depth)
        self._set(True)


def _run_in_one_request(product, interface, database, statements):
    if interface == "shell":
        code, _, errors = product.run_shell(0, database, "".join(f"{sql};\n" for sql in statements))
        assert code == 0, errors
    else:
        response = product.post(0, f"/db/request?database={database}", statements)
        assert "error" not in json.dumps(response), response


def _run_on_connection(product, interface, database, seed):
    def execute(sql):
        outcome = client.run(Step(0, "read", sql))
        assert not outcome.error, (seed, interface, sql, outcome)
        return outcome.rows

    def move_leader():
        if seed % 15 == 7:
            product.move_leader((product.leader() + 1) % 3)

    with closing(product.connect(interface, database, seed, Settings())) as client:
        return MigrationTool(seed, execute).run(move_leader)


def compare_rebuilds(product, seed, interface):
    """Run a seed's program through an interface and on a file, and compare the rows. Return how many were kept."""
    is_enforcing = seed % 2 == 1 and interface != "redirected"
    database = REDIRECTED_DATABASE if interface == "redirected" else f"rebuilds{is_enforcing:d}"
    schema = SCHEMA.format(Random(seed).choice(["CASCADE", "SET NULL"]))
    with closing(sqlite3.connect(":memory:", isolation_level=None, cached_statements=0)) as file:
        file.executescript(schema)
        tool = MigrationTool(seed, lambda sql: file.execute(sql).fetchall()).run()
        expected = set(file.execute(OWNED_PETS))
    with closing(dqlite_py.connect(product.url("rebuilds0"))) as operator:
        servers = operator.session.servers
        operator.run(admin.create_database(servers, database, if_absent=True, foreign_keys=is_enforcing))
    with closing(dqlite_py.connect(product.url(database))) as observer:
        observer.executescript(schema)
        if interface in ("rqlite", "shell"):  # their programs cannot act on what they read
            _run_in_one_request(product, interface, database, tool.statements)
        else:
            tool = _run_on_connection(product, interface, database, seed)
        found = set(observer.execute(OWNED_PETS))
        observer.executescript("DROP TABLE pet; DROP TABLE owner")
    may_keep_more = tool.has_read_default and (is_enforcing or interface == "hrana") and interface != "rqlite"
    report = "\n".join([f"seed {seed} through {interface} keeps {found}, and a file {expected}", *tool.statements])
    assert found >= expected if may_keep_more else found == expected, report
    return len(found)
