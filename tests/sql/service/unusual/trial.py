"""Runs one program on a new database, and applies all checks."""

from __future__ import annotations

import traceback
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from itertools import count

import dqlite_py
from harness.etcd_client import RpcFailed
from harness.processes import WaitTimeout, eventually
from tests.sql.service.unusual import files
from tests.sql.service.unusual.bystander import Bystander
from tests.sql.service.unusual.feeds import FeedReader
from tests.sql.service.unusual.grammar import identifier
from tests.sql.service.unusual.programs import ACTIONS, Fault
from tests.sql.service.unusual.routes import OWN_RESULT, connection_name, error_of, open_client
from tests.sql.service.unusual.servers import TIMEOUT_S

NEIGHBOUR = "neighbour"
DATABASE_NUMBERS = count(1)


@dataclass
class Tally:
    """The outcomes by route, in which a step counts as 1 in total, and the work of the checks."""

    succeeded: Counter = field(default_factory=Counter)
    failed: Counter = field(default_factory=Counter)
    checks: Counter = field(default_factory=Counter)

    def count(self, route, errors):
        for error in errors:
            (self.failed if error else self.succeeded)[route] += 1 / len(errors)


class Trial:
    def __init__(self, servers, program, tally):
        self._servers, self._program, self._tally = servers, program, tally
        self._database = f"unusual-{next(DATABASE_NUMBERS)}"
        self._target = f"{self._database}-copy" if program.seed % 4 < 2 else self._database
        self._bystander = Bystander(servers, self._database)
        self._clients, self._stack = {}, ExitStack()
        self.steps_begun = 0

    def run(self):
        """Return the program's first fault or None, and leave a working cluster without its database."""
        try:
            self._run_steps()
            self._check_finally()
        except Exception as error:
            fault = self._explain(error)
            self._recover(fault)
            return fault
        return None

    def _run_steps(self):
        self._servers.create(self._database)
        steps = self._program.steps
        has_file = bool(steps) and steps[0].route == "file"
        if has_file:  # a restore would remove the bystander's table
            self._run_step(steps[0])
        self._bystander.start()
        for step in steps[has_file:]:
            self._run_step(step)
            self._servers.check()
            self._bystander.check()
        self._stack.close()
        self._bystander.stop()

    def _run_step(self, step):
        self.steps_begun += 1
        if step.route in ACTIONS:
            errors = getattr(self, f"_{step.route}")(step)
        else:
            if (name := connection_name(step.route)) not in self._clients:
                client = open_client(self._servers, self._database, self._program, step)
                self._clients[name] = self._stack.enter_context(closing(client))
            errors = self._clients[name].run(step)
        self._tally.count(step.route, errors)

    def _leader(self, step):
        cluster = self._servers.cluster
        others = [member for member in cluster.members if member is not cluster.wait_leader()]
        eventually(lambda: cluster.move_leader_to(others[step.member % 2]) or True, "a leader change", TIMEOUT_S)
        return [""]

    def _feed(self, step):
        reader = FeedReader(self._servers, self._database, step.member)
        self._stack.callback(lambda: self._tally.checks.update({"transactions in feeds": reader.transactions}))
        self._stack.callback(reader.close)
        return [""]

    def _file(self, step):
        return files.restore_foreign_file(self._servers, self._database, step)

    def _children(self, step):
        return files.insert_children(self._servers, self._database, step)

    def _blob(self, step):
        """Overwrite the start of an old value and of a new one. The step names the table and the column."""
        insert = "INSERT INTO {} ({}) VALUES (zeroblob(9))".format(*map(identifier, step.statements))

        def overwrite(rowid):
            with connection:
                rowid = rowid or connection.execute(insert).lastrowid or 1
                with connection.blobopen(*step.statements, rowid) as blob:
                    blob.write(b"\xff" * min(len(blob), 8))

        with closing(dqlite_py.connect(self._servers.url(self._database, step.member), busy_timeout_s=1)) as connection:
            return [error_of(overwrite, rowid) for rowid in (1, None)]

    def _call(self, step):
        """Require that a query of a Python function returns that function's result, whatever its name is."""
        with closing(dqlite_py.connect(self._servers.url(self._database, step.member))) as connection:
            for name in self._program.functions:
                connection.create_function(name, -1, lambda *_: OWN_RESULT)
            for sql in step.statements:
                rows = []
                error = error_of(lambda sql=sql, rows=rows: rows.extend(connection.execute(sql)))
                if rows != [(OWN_RESULT,)]:
                    raise Fault("function", error or rows, sql)
        return [""]

    def _check_finally(self):
        self._bystander.check_finally()
        self._servers.create(self._target)
        files.check_backup_and_restore(self._servers, self._database, self._target, self._program.seed)
        self._drop()
        self._check_neighbours()
        self._servers.check()
        self._tally.checks.update({"restores": 1, "writes of the bystander": self._bystander.writes})

    def _drop(self):
        for database in {self._database, self._target}:
            eventually(lambda database=database: self._servers.drop(database) or True, "the drop", TIMEOUT_S)

    def _check_neighbours(self):
        """Require that etcd's keys and another database accept a write, and that another member returns it."""
        seed, members, value = self._program.seed, self._servers.cluster.members, self._database
        eventually(lambda: members[seed % 3].client.put(b"key", value.encode()), "a put", TIMEOUT_S)
        if eventually(lambda: members[seed % 3 - 1].client.get(b"key"), "a get", TIMEOUT_S) != value.encode():
            raise Fault("neighbour", "a put is missing")
        with closing(dqlite_py.connect(self._servers.url(NEIGHBOUR, seed), create=True)) as connection:
            connection.executescript(
                f"CREATE TABLE IF NOT EXISTS t (a); DELETE FROM t; INSERT INTO t VALUES ('{value}')"
            )
            if connection.execute("SELECT a FROM t").fetchall() != [(value,)]:
                raise Fault("neighbour", "a row is missing")

    def _explain(self, error):
        """Return the fault behind an exception. The exit of a member takes precedence over its consequences."""
        try:
            # A member that is about to exit no longer responds.
            for member in self._servers.cluster.members:
                eventually(lambda member=member: not member.running or member.client.status(1), "a response or an exit")
        except WaitTimeout as timeout:
            error.add_note(str(timeout))
        try:
            self._servers.check()
        except Fault as fault:
            return fault
        if isinstance(error, Fault):
            return error
        return Fault("unexpected error", repr(error), "".join(traceback.format_exception(error, limit=-6)))

    def _recover(self, fault):
        """Restart the members that have exited, and drop the databases. Replace a cluster in which that fails."""
        try:
            self._servers.restart_exited()
            self._bystander.stop()
            self._stack.close()
            self._drop()
            self._servers.check()
        except (Fault, OSError, RpcFailed, WaitTimeout) as error:
            fault.add_note(f"The cluster was replaced, because it did not recover: {error}")
            self._servers.replace_cluster()
            self._bystander.stop()
