"""Runs the same migrations on a cluster and on a local file, and compares the databases."""

from __future__ import annotations

import sqlite3
from abc import ABC, abstractmethod
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import dqlite_py
from tests.interop.migrations.schemas import CHANGES, ROWS, Change

_TABLES = CHANGES[0].schema
_LINKS = [(name, key) for name, table in _TABLES.items() for key in table if key.endswith("_id")]


class Content(NamedTuple):
    """The definition of each object of a database, and the rows of the application's tables."""

    definitions: dict[str, str | None]
    rows: dict[str, list[tuple[Any, ...]]]


@dataclass
class Target:
    """A project directory and its database: ``name`` on the server at ``address``, or else a file."""

    folder: Path
    address: str = ""
    name: str = ""

    @property
    def file(self) -> Path:
        return self.folder / "local.db"

    @property
    def driver_url(self) -> str:
        return f"dqlite://{self.address}/{self.name}"

    @property
    def hrana_url(self) -> str:
        return f"http://{self.address}/hrana/{self.name}/"

    def connect(self) -> Any:
        return dqlite_py.connect(self.driver_url, create=True) if self.address else sqlite3.connect(self.file)

    def run_script(self, script: str) -> None:
        with closing(self.connect()) as connection:
            connection.executescript(f"PRAGMA foreign_keys = ON; {script}")

    def query(self, *queries: str) -> list[list[tuple[Any, ...]]]:
        with closing(self.connect()) as connection:
            return [connection.execute(sql).fetchall() for sql in queries]

    def content(self) -> Content:
        tables = [f"SELECT * FROM {name} ORDER BY id" for name in _TABLES]
        definitions, *rows = self.query("SELECT name, sql FROM sqlite_schema", *tables)
        return Content(dict(definitions), dict(zip(_TABLES, rows, strict=True)))

    def links(self) -> list[list[tuple[Any, ...]]]:
        """Return all references between rows, which no change may affect."""
        return self.query(*(f"SELECT id, {key} FROM {name} ORDER BY id" for name, key in _LINKS))


class ToolFailed(Exception):
    """A tool has reported an error."""


class Tool(ABC):
    """A migration tool with its project."""

    def __init__(self, target: Target) -> None:
        self.target, self.folder = target, target.folder
        self.history: list[Change] = []

    def migrate(self, change: Change) -> None:
        """Write a migration and apply it. Raises ToolFailed."""
        self.apply(change)
        self.history.append(change)

    @abstractmethod
    def apply(self, change: Change) -> None:
        """Take the database from the last schema of ``history`` to that of ``change``."""


def populate(*tools: Tool) -> None:
    """Create the first schema, and insert its rows."""
    for tool in tools:
        tool.migrate(CHANGES[0])
        tool.target.run_script(ROWS)


def compare_ten_changes(remote: Tool, local: Tool) -> None:
    """Create and populate both databases, and check after each change that they are equal and have all rows."""
    populate(local, remote)
    for number, change in enumerate(CHANGES[1:], 10):
        before, links = remote.target.content(), remote.target.links()
        for tool in (local, remote):
            tool.migrate(change)
        assert remote.target.links() == links, change.name
        assert remote.target.content().definitions != before.definitions, f"{change.name} has had no effect"
        for tool in (local, remote):  # this row shows the defaults
            tool.target.run_script(f"INSERT INTO customer (id, email) VALUES ({number}, '{number}')")
        assert remote.target.content() == local.target.content(), change.name
    _compare_actions(remote.target, local.target)


def _compare_actions(remote: Target, local: Target) -> None:
    """Check that the foreign keys still refer to the rebuilt tables."""
    for target in (local, remote):
        target.run_script("DELETE FROM customer WHERE id = 2; DELETE FROM region WHERE id = 1")
    assert remote.content() == local.content()
    assert remote.query(
        "SELECT id FROM item ORDER BY id",
        "SELECT customer_id FROM review ORDER BY id",
        "SELECT id, score FROM customer WHERE region_id IS NULL AND id IN (1, 19) ORDER BY id",
    ) == [[(1,), (2,)], [(1,), (None,), (None,)], [(1, 10), (19, 8)]]


def succeeds(tool: Tool, change: Change) -> bool:
    try:
        tool.migrate(change)
    except ToolFailed as error:
        print(error)
        return False
    return True
