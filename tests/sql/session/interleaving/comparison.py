"""Runs one program on the product and on ``sqlite3``."""

from __future__ import annotations

import sqlite3
import tempfile
from collections import Counter
from contextlib import ExitStack, closing
from itertools import count, groupby
from pathlib import Path

import dqlite_py
from tests.client.programs.contents import contents
from tests.sql.session.interleaving import adapter_grammar
from tests.sql.session.interleaving.accepted import Accepted
from tests.sql.session.interleaving.grammar import PYTHON_FEATURES, SEARCH_WORDS, generate
from tests.sql.session.interleaving.interfaces import REDIRECTED_DATABASE
from tests.sql.session.interleaving.model import open_file
from tests.sql.session.interleaving.one_request import compare_rqlite_request, compare_shell_run
from tests.sql.session.interleaving.oracle import Oracle
from tests.sql.session.interleaving.steps import CLUSTER_KINDS, Client, Difference, Step, failure, register

UNSUPPORTED_FEATURES = {
    "blocking": {"files"},
    "asyncio": {"files"},
    "embedded": {"files"},
    "redirected": {"files"},
    "hrana": {"files", "blobs", *PYTHON_FEATURES},
    "rqlite": {"files", "blobs", "temporary", *PYTHON_FEATURES},
    "shell": {"blobs", *PYTHON_FEATURES},
}
INTERFACES = tuple(UNSUPPORTED_FEATURES)
ONE_REQUEST = {"rqlite": compare_rqlite_request, "shell": compare_shell_run}
REQUEST_STEPS = 25
CHECKS = (
    Step(0, "read", "PRAGMA integrity_check"),
    Step(0, "ddl", "INSERT INTO search (search) VALUES ('integrity-check')"),
)
_DATABASE_NUMBERS = count()


def program_of(seed, interface):
    if interface in adapter_grammar.ADAPTERS:
        return adapter_grammar.generate(seed, interface)
    return generate(seed, interface, frozenset(UNSUPPORTED_FEATURES[interface]))


class Tally:
    """Counts the steps that were compared and the differences that were accepted."""

    def __init__(self):
        self.interface = ""  # of the running program
        self.kinds, self.interfaces, self.accepted = Counter(), Counter(), Counter()

    def compare(self, kind):
        self.kinds[kind] += 1
        self.interfaces[self.interface] += 1

    def accept(self, difference):
        self.accepted[difference] += 1


class Run:
    """One run of a program, on a new database."""

    def __init__(self, product, program, tally):
        self.product, self.program, self.tally = product, program, tally
        is_redirected = program.interface == "redirected"
        self.database = REDIRECTED_DATABASE if is_redirected else f"program{next(_DATABASE_NUMBERS)}"
        # Only some connections replace upper(), so no stored index depends on it.
        self._functions = [name for name in program.connections[0].functions if name != "upper"]
        self._stack = ExitStack()

    def compare(self):
        """Raise Difference at the first outcome that is not explained."""
        self.tally.interface = self.program.interface
        with self._stack as stack:
            self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self.product.directory)))
            self.path = self._directory / "app.db"
            self._model = stack.enter_context(closing(open_file(self.path, self._functions)))
            self._model.execute("PRAGMA journal_mode = WAL")
            self._admin = dqlite_py.connect(self.product.url(self.database), autocommit=True)
            stack.callback(self.product.drop, self.database)
            stack.callback(self._admin.close)
            register(self._admin, self._functions)
            if any(step.kind == "leader" for step in self.program.steps):
                self.product.move_leader(self.program.seed % 3)
            if self.program.interface in ONE_REQUEST:
                self._run_requests()
            else:
                self._run_interleaved()
            self._require_same_contents("contents", None, self._admin)
            self._check_integrity()

    def _single_steps(self):
        """Yield the steps, with executemany as separate statements if the interface lacks it."""
        for step in self.program.steps:
            if self.program.interface not in ("hrana", *ONE_REQUEST) or step.kind not in ("many", "copy"):
                yield step
            elif step.kind == "many":
                yield from (Step(step.connection, "write", step.sql, values) for values in step.values)

    def _run_requests(self):
        """Run the steps of all connections in their order, as a series of connections that last for one request."""
        for is_cluster_step, group in groupby(self._single_steps(), lambda step: step.kind in CLUSTER_KINDS):
            steps = list(group)
            while steps:
                if is_cluster_step:
                    self._run_cluster_step(steps.pop(0))
                    continue
                done = ONE_REQUEST[self.program.interface](self, steps[:REQUEST_STEPS])
                if scripts := [step for step in steps[:done] if step.kind == "script"]:
                    self._require_same_contents("contents", scripts[-1], self._admin)
                del steps[:done]

    def _run_interleaved(self):
        program = self.program
        with ExitStack() as stack:
            clients = []
            for number, settings in enumerate(program.connections):
                client = self.product.connect(program.interface, self.database, number, settings)
                clients.append(stack.enter_context(closing(client)))
            oracle = stack.enter_context(closing(Oracle(program, self.path, self.tally)))
            members = self._connect_to_each_member(stack)
            for step in self._single_steps():
                if step.kind in CLUSTER_KINDS:
                    if (step.kind != "restore" or oracle.can_run(step)) and self._run_cluster_step(step):
                        oracle.disrupt()
                elif oracle.can_run(step):
                    client = clients[step.connection]
                    if program.connections[step.connection].consistency != "linearizable":
                        for member in members:
                            member.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
                    oracle.check(step, client.run(step), client)

    def _connect_to_each_member(self, stack):
        """Return connections whose linearizable reads make the members catch up, so that no local read is stale."""
        if all(one.consistency == "linearizable" for one in self.program.connections):
            return []
        urls = [self.product.url(self.database, number) for number in range(3)]
        return [stack.enter_context(closing(dqlite_py.connect(url))) for url in urls]

    def _run_cluster_step(self, step):
        """Run a leader change, a dump or a restore. Return whether it may disturb open transactions."""
        if step.kind == "leader":
            self.product.move_leader((self.product.leader() + (1 if step.form == "next" else 2)) % 3)
        elif step.kind == "dump":
            self._check_dump(step)
        elif not self._restore(step):
            return False
        self.tally.compare(step.kind)
        return step.kind != "dump"

    def _check_dump(self, step):
        if self.program.interface == "shell":
            _, text, _ = self.product.run_shell(0, self.database, ".dump\n")
        elif self.program.interface == "rqlite":
            text = self.product.request(0, f"/db/backup?fmt=sql&database={self.database}").decode()
        else:
            text = "\n".join(self._admin.iterdump())
        path = self._directory / f"dump{next(_DATABASE_NUMBERS)}.db"
        with closing(open_file(path, self._functions)) as copy:
            copy.executescript(text)
        with closing(open_file(path, self._functions)) as copy:  # reloads a schema that was written directly
            self._require_same_contents("dump", step, copy)

    def _restore(self, step):
        """Restore a changed copy of the model. Return whether the product has accepted it."""
        path = self._directory / f"source{next(_DATABASE_NUMBERS)}.db"
        with closing(open_file(path, self._functions)) as source:
            self._model.backup(source)
            source.execute("PRAGMA journal_mode = DELETE")
            editor = Client(source, ())
            for sql in step.values:
                editor.run(Step(0, "ddl", sql))
            error = self._upload(path)
            if not error:
                source.backup(self._model)
            elif source.execute("SELECT 1 FROM sqlite_schema WHERE name = 'folded'").fetchall():
                self.tally.accept(Accepted.RESTORE_REFUSED)
            else:
                raise Difference("error", step, error, "no error")
        self._require_same_contents("contents", step, self._admin)
        return not error

    def _upload(self, path):
        if self.program.interface == "shell":
            code, _, errors = self.product.run_shell(0, self.database, f".restore {path}\n")
            return code and errors
        if self.program.interface == "rqlite":
            self.product.request(0, f"/db/load?database={self.database}", path.read_bytes())
            return None
        try:
            self._admin.restore(path)
        except sqlite3.DatabaseError as error:
            return failure(error)
        return None

    def _require_same_contents(self, aspect, step, connection):
        found, expected = contents(connection, SEARCH_WORDS), contents(self._model, SEARCH_WORDS)
        for part in expected:
            if found.get(part) != expected[part]:
                raise Difference(aspect, step, f"{part}: {found.get(part)!r:.900}", f"{expected[part]!r:.900}")
        self.tally.compare("contents")

    def _check_integrity(self):
        for step in CHECKS if "fts" in self.program.features else CHECKS[:1]:
            found, expected = Client(self._admin, ()).run(step), Client(self._model, ()).run(step)
            if found.differences(expected, ("total_changes", "rowcount")):
                raise Difference("integrity", None, found, expected)
