"""A sqlite3 copy of a database that is built only from its change feed."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Any

from dqlite_py.lib.sqltext import quote_identifier


def apply_changes(copy: sqlite3.Connection, changes: Iterable[dict[str, Any]]) -> None:
    """Apply the changes of a transaction, in order."""
    for change in changes:
        if change["op"] == "schema":
            if "TRIGGER" not in change["sql"].upper():  # the feed already has the triggers' effects
                copy.execute(change["sql"])
            continue
        assert change["op"] != "reread", change
        table = quote_identifier(change["table"])
        if (old := change.get("old")) is not None:
            same = " AND ".join(f"{quote_identifier(name)} IS ?" for name in old)
            found = copy.execute(f"DELETE FROM {table} WHERE {same}", tuple(old.values()))
            assert found.rowcount == 1, change
        if (new := change.get("new")) is not None:
            names, marks = ",".join(map(quote_identifier, new)), ",".join("?" * len(new))
            copy.execute(f"INSERT INTO {table}({names}) VALUES({marks})", tuple(new.values()))
