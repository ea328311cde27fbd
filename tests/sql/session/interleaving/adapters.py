"""One connection of Django, SQLAlchemy or ``sqlite3``, which runs the same code on a file and on a cluster.

``target`` is the path of a file, or the driver's URL. ``raw`` is the connection below the framework.
"""

from __future__ import annotations

import builtins
import sqlite3
import threading
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from urllib.parse import urlsplit

import django.db
import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations
from django.db import transaction

import dqlite_py
from tests.kit import dialects, django_settings
from tests.sql.session.interleaving.adapter_grammar import AUTHOR_COLUMNS
from tests.sql.session.interleaving.steps import Outcome, Step, failure, ordered

FILE_OPTIONS = {"timeout": 0, "cached_statements": 0}
CLUSTER_OPTIONS = {"busy_timeout_s": 0}
INTERRUPT_INTERVAL_S = 0.02
REBUILD = (
    f"CREATE TABLE rebuilt {AUTHOR_COLUMNS}",
    "INSERT INTO rebuilt SELECT * FROM author",
    "DROP TABLE author",
    "ALTER TABLE rebuilt RENAME TO author",
)


def _parameter_sets(step):
    yield from step.values
    if step.form:
        raise getattr(builtins, step.form)(step)


@contextmanager
def interrupting(connection):
    """Interrupt a connection repeatedly, until the block ends."""
    has_ended = threading.Event()

    def interrupt():
        while not has_ended.wait(INTERRUPT_INTERVAL_S):
            connection.interrupt()

    thread = threading.Thread(target=interrupt)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


class Adapter:
    def __init__(self, raw):
        self.raw, self.blocks = raw, []
        raw.executescript("PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF")

    def run(self, step):
        try:
            with interrupting(self.raw) if step.kind == "interrupt" else nullcontext():
                return Outcome(rows=ordered(step, self._call(step) or ()))
        except sqlite3.Error as error:
            return failure(error)
        except (django.db.Error, sqlalchemy.exc.SQLAlchemyError) as error:
            return failure(error.__cause__ or error)
        except (KeyboardInterrupt, ValueError) as error:
            if error.args != (step,):
                raise
            return failure(error)

    def roll_back(self):
        """Leave all blocks, and end the transaction."""
        for _ in range(len(self.blocks) + 1):
            self.run(Step(0, "rollback"))

    def _call(self, step):
        if step.kind == "begin":
            self.blocks.append(self.enter())
        elif step.kind in ("commit", "rollback"):
            self.leave(self.blocks.pop() if self.blocks else None, step.kind)
        elif step.kind == "migrate":
            self.rebuild_parent_table()
        elif step.kind == "many":
            self.execute_many(step.sql, _parameter_sets(step))
        else:
            return self.execute(step.sql)
        return None


class Sqlite3Adapter(Adapter):
    def __init__(self, target, level):
        if isinstance(target, Path):
            level = "DEFERRED" if level == "SERIALIZABLE" else level
            super().__init__(sqlite3.connect(target, isolation_level=level, **FILE_OPTIONS))
        else:
            super().__init__(dqlite_py.connect(target, isolation_level=level, **CLUSTER_OPTIONS))
        self.execute_many, self.close = self.raw.executemany, self.raw.close

    def execute(self, sql):
        return self.raw.execute(sql).fetchall()

    def enter(self):
        savepoint = f"block{len(self.blocks)}" if self.blocks else None
        self.execute(f"SAVEPOINT {savepoint}" if savepoint else "BEGIN")
        return savepoint

    def leave(self, savepoint, verb):
        if savepoint is None:
            getattr(self.raw, verb)()
            return
        if verb == "rollback":
            self.execute(f"ROLLBACK TO {savepoint}")
        self.execute(f"RELEASE {savepoint}")

    def rebuild_parent_table(self):
        for sql in REBUILD:
            self.execute(sql)


class AlchemyAdapter(Adapter):
    def __init__(self, target, level):
        dialects.register()
        if isinstance(target, Path):
            url, options = f"sqlite:///{target}", dict(FILE_OPTIONS)
        else:
            parts, options = urlsplit(target), dict(CLUSTER_OPTIONS)
            url = f"dqlite://{parts.path}?host={parts.netloc.replace(',', '&host=')}"
        if level in ("IMMEDIATE", "BEGIN"):
            options["isolation_level"] = None if level == "BEGIN" else level
        engine_level = None if "isolation_level" in options else level
        engine = sqlalchemy.create_engine(
            url, connect_args=options, isolation_level=engine_level, poolclass=sqlalchemy.NullPool
        )
        if level == "BEGIN":
            sqlalchemy.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        self._connection = engine.connect()
        self.close = self._connection.close
        super().__init__(self._connection.connection.dbapi_connection)

    def execute(self, sql):
        result = self._connection.exec_driver_sql(sql)
        return result.all() if result.returns_rows else ()

    def execute_many(self, sql, sets):
        self._connection.exec_driver_sql(sql, list(sets))

    def enter(self):
        return self._connection.begin_nested() if self._connection.in_transaction() else self._connection.begin()

    def leave(self, block, verb):
        getattr(block or self._connection, verb)()

    def rebuild_parent_table(self):
        with Operations(MigrationContext.configure(self._connection)).batch_alter_table("author", recreate="always"):
            pass


class DjangoAdapter(Adapter):
    def __init__(self, target, level):
        django_settings.configure()
        if isinstance(target, Path):
            database = {"ENGINE": "django.db.backends.sqlite3", "NAME": target, "OPTIONS": dict(FILE_OPTIONS)}
        else:
            parts = urlsplit(target)
            database = {"ENGINE": "dqlite_py.django", "HOST": parts.netloc, "NAME": parts.path[1:]}
            database["OPTIONS"] = dict(CLUSTER_OPTIONS)
        database["AUTOCOMMIT"] = level != "MANUAL"
        database["OPTIONS"]["transaction_mode"] = None if level == "MANUAL" else level
        self._alias = f"adapter{id(self)}"
        self._wrapper = django.db.ConnectionHandler({"default": {}, self._alias: database})[self._alias]
        django.db.connections[self._alias] = self._wrapper
        self._wrapper.ensure_connection()
        super().__init__(self._wrapper.connection)

    def close(self):
        with closing(self._wrapper):
            del django.db.connections[self._alias]

    def execute(self, sql):
        with self._wrapper.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchall()

    def execute_many(self, sql, sets):
        with self._wrapper.cursor() as cursor:
            cursor.executemany(sql.replace("?", "%s"), sets)

    def enter(self):
        block = transaction.atomic(self._alias)
        try:
            block.__enter__()
        except django.db.Error:
            self._wrapper.in_atomic_block = bool(self.blocks)  # Django omits this if autocommit is off
            raise
        if self._wrapper.transaction_mode in ("IMMEDIATE", "EXCLUSIVE") and not self.blocks:
            with ExitStack() as on_failure:
                on_failure.push(block)
                self.execute("SELECT 1")  # a cluster takes the lock only now; see Accepted.LOCKED
                on_failure.pop_all()
        return block

    def leave(self, block, verb):
        if block is None:
            getattr(self._wrapper, verb)()
        else:
            block.__exit__(None if verb == "commit" else ValueError, None, None)

    def rebuild_parent_table(self):
        with self._wrapper.schema_editor(atomic=False) as editor, transaction.atomic(self._alias):
            for sql in REBUILD:
                editor.execute(sql)


ADAPTER_CLASSES = {"sqlite3": Sqlite3Adapter, "sqlalchemy": AlchemyAdapter, "django": DjangoAdapter}
