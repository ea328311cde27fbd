"""Runs CPython's ``test_sqlite3`` against a server, and prints each test's outcome as JSON.

Usage: ``python -m tests.client.redirection.cpython_suite driver|redirected DIRECTORY ADDRESS``.

Every database that a test opens, in memory or in a file, is a new database on the server. With
``driver``, the tests import ``dqlite_py`` as ``sqlite3``. With ``redirected``, they use the
replacements that ``dqlite-py run`` installs.
"""

from __future__ import annotations

import json
import os
import sqlite3
import sys
import tempfile
import unittest
from contextlib import chdir, closing, redirect_stdout
from importlib import import_module
from itertools import count
from types import ModuleType
from typing import Any
from urllib.parse import unquote_to_bytes, urlsplit

import dqlite_py
from dqlite_py.client.redirection import files, proxies
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.transport import run_blocking

NOT_RUN = {
    # Its child process opens a local file, and the test waits for that process without a timeout.
    "test_ctx_mgr_rollback_if_commit_failed",
    # They fail, because threads may share a connection, and then wait a minute for their threads.
    "test_check_connection_thread",
    "test_check_cursor_thread",
}


class Databases:
    """The databases on the server that the current test uses."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._numbers = count()
        self._names: dict[object, str] = {}

    def url(self, database: Any) -> str:
        path, _, query = os.fsdecode(database).removeprefix("file:").partition("?")
        name = self._names.setdefault(object() if path == ":memory:" else path, f"t{next(self._numbers)}")
        return f"dqlite://{self._address}/{name}?create=true&{query}"

    def drop_all(self) -> None:
        with closing(dqlite_py.connect(f"dqlite://{self._address}/control?create=true")) as connection:
            existing = {database.name for database in run_blocking(admin.list_databases(connection.session.servers))}
            for name in existing & {*self._names.values()}:
                run_blocking(admin.drop_database(connection.session.servers, name))
        self._names.clear()


def replacement_module(mode: str, databases: Databases) -> ModuleType:
    """Return the module that the tests import as ``sqlite3``."""
    module = ModuleType("sqlite3")
    original = dqlite_py if mode == "driver" else sqlite3
    vars(module).update({name: getattr(original, name) for name in dir(original) if not name.startswith("_")})
    if mode == "driver":
        vars(module)["connect"] = lambda database, *rest, **named: dqlite_py.connect(
            databases.url(database), *rest, **named
        )
        return module

    def find_database(database: Any) -> files.RedirectedDatabase:
        name = os.fsdecode(database)
        path = os.fsdecode(unquote_to_bytes(os.fsencode(urlsplit(name).path))) if name.startswith("file:") else name
        placeholder = "placeholder" if path in {"", ":memory:"} else path
        return files.RedirectedDatabase(placeholder, databases.url(database), is_read_only=name.endswith("?mode=ro"))

    files.find_database = find_database
    vars(module)["__getattr__"] = lambda name: getattr(sqlite3, name)  # deprecated names
    vars(module).update(connect=proxies.connect, Connection=proxies.Connection, Cursor=proxies.Cursor)
    return module


def each_test(suite: Any) -> list[unittest.TestCase]:
    return [test for item in suite for test in each_test(item)] if isinstance(suite, unittest.TestSuite) else [suite]


def outcome(test: unittest.TestCase) -> str:
    """Run a test, and return "passed", "skipped" or the end of its first traceback."""
    if test.id().rpartition(".")[2] in NOT_RUN:
        return "not run"
    result = unittest.TestResult()
    unittest.TestSuite([test]).run(result)
    if problems := result.errors + result.failures:
        return problems[0][1][-400:]
    return "skipped" if result.skipped else "passed"


def main(mode: str, directory: str, address: str) -> None:
    databases, outcomes = Databases(address), {}
    for lazily_imported in (
        "sql.session.dump",
        "client.connection",
        "client.grpc_transport",
        "client.sockets",
    ):  # they need the real sqlite3
        import_module(f"dqlite_py.{lazily_imported}")
    sys.modules["sqlite3"] = replacement_module(mode, databases)
    package = ModuleType("test.test_sqlite3")
    package.__path__ = [directory]
    sys.modules[package.__name__] = package
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch), redirect_stdout(sys.stderr):
        for name in sorted(name.removesuffix(".py") for name in os.listdir(directory) if name.startswith("test_")):
            module = import_module(f"{package.__name__}.{name}")
            for test in each_test(unittest.defaultTestLoader.loadTestsFromModule(module)):
                outcomes[test.id().removeprefix(f"{package.__name__}.")] = outcome(test)
                databases.drop_all()
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main(*sys.argv[1:])
