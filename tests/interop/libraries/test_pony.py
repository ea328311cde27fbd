"""Pony ORM, which opens only files, and sets ``case_sensitive_like`` on each connection."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.kit.requirements import require_module

require_module("pony")
pytestmark = pytest.mark.process
PROGRAM = """
import sys

import dqlite_py

dqlite_py.redirect(sys.argv[1], sys.argv[2])
from pony import orm

db = orm.Database("sqlite", sys.argv[1], create_db=True)

class Author(db.Entity):
    name = orm.Required(str)
    books = orm.Set("Book")

class Book(db.Entity):
    author = orm.Required(Author)

db.generate_mapping(create_tables=True)
with orm.db_session:
    for name in ("Ann", "ann", "Bob"):
        Book(author=Author(name=name))
    print(*orm.select("a.name for a in Author if a.name.startswith('A')"), flush=True)
    sys.stdin.read()
    Author.select("lambda a: a.name.startswith('a')").delete(bulk=True)
with orm.db_session:
    print(*sorted(book.author.name for book in Book.select()), Author.select("lambda a: 'O' in a.name").count())
"""


def test_searches_match_case_across_a_failover(url: str, kill_leader: Callable[[], None], tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, tmp_path / "shop.db", url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout.readline() == "Ann\n"
            kill_leader()
            assert program.communicate(timeout=120)[0] == "Ann Bob 0\n"
        finally:
            program.kill()
