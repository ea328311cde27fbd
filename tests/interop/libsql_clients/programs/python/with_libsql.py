"""The ledger of ../README.md with the Python package libsql."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

import libsql

db = libsql.connect(os.environ["DATABASE_URL"], auth_token=os.environ.get("DATABASE_TOKEN", ""), isolation_level=None)


def migrate(version: str) -> None:
    # The connection's own `executescript` ignores errors.
    db.cursor().executescript(Path(f"{version}.sql").read_text())


def account(name: str) -> int:
    return db.execute("INSERT INTO account (name) VALUES (?)", (name,)).lastrowid


def entry(account_id: str, number: str) -> None:
    # Unlike `execute`, this sends no `describe` first, so a test can interrupt the write itself.
    db.cursor().executescript(f"INSERT INTO entry (account_id, number, part) VALUES ({account_id}, {number}, 'single')")


def insert_part(number: str, part: str) -> None:
    db.execute("INSERT INTO entry (account_id, number, part) VALUES (1, ?, ?)", (int(number), part))


def balance() -> int:
    return db.execute("SELECT balance FROM account WHERE id = 1").fetchall()[0][0]


def nested_entry(number: str, part: str, *, violates: bool) -> None:
    db.execute("SAVEPOINT inner_work")
    try:
        insert_part(number, part)
        if violates:
            account("ann")
    except ValueError:
        db.execute("ROLLBACK TO inner_work")
        raise
    db.execute("RELEASE inner_work")


def transaction(number: str) -> None:
    db.execute("BEGIN IMMEDIATE")
    try:
        insert_part(number, "first")
        commits = input("open\n") == "commit"
        with suppress(ValueError):
            nested_entry(number, "undone", violates=True)
        nested_entry(number, "nested", violates=False)
        db.execute("UPDATE account SET balance = balance + 1 WHERE id = 1")
        if not commits:
            raise ValueError("rolled back")
        db.commit()
    finally:
        db.rollback()


COMMANDS = {command.__name__: command for command in (migrate, account, entry, balance, transaction)}

for line in sys.stdin:
    name, *words = line.split()
    try:
        value = COMMANDS[name](*words)
    except ValueError as error:  # the package raises it for every error of the server
        print("error", str(error).replace("\n", " "), flush=True)
    else:
        print("ok", "" if value is None else value, flush=True)
