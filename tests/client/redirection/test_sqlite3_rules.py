"""A redirected connection follows the transaction rules of ``sqlite3``, and not the driver's."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.client.redirection.conftest import Programs

pytestmark = pytest.mark.process

PROGRAMS = str(Path(__file__).with_name("sqlite3_programs.py"))
NAMES = ["each_kind_of_statement", "locks_and_savepoints", "blobs", "unfinished_queries", "paths"]
if sys.version_info >= (3, 12):
    NAMES.append("autocommit")

NO_LOST_UPDATE = """
import sqlite3
first, second = (sqlite3.connect("app.db", autocommit=False) for _ in range(2))
first.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (1)")
first.rollback()
with first:
    first.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (1)")
second.execute("SELECT a FROM t").fetchall()
with first:
    first.execute("UPDATE t SET a = 2")
try:
    with second:
        second.execute("UPDATE t SET a = 3")
except sqlite3.OperationalError as error:
    print(error.sqlite_errorname, first.in_transaction, second.in_transaction, second.autocommit)
"""
CONTINUED_ITERATOR = """
import sqlite3
connection, sets = sqlite3.connect("app.db"), iter([(1,), (1,), (2,)])
connection.execute("CREATE TABLE t (a UNIQUE)")
for _ in range(2):
    try:
        connection.executemany("INSERT INTO t VALUES (?)", sets)
    except sqlite3.Error as error:
        print(type(error).__name__)
"""


@pytest.fixture(autouse=True)
def _redirect(programs: Programs, shared_url: str) -> None:
    programs.databases["app.db"] = shared_url


@pytest.mark.parametrize("name", NAMES)
def test_a_program_prints_the_same_as_on_a_local_file(programs: Programs, tmp_path: Path, name: str) -> None:
    (tmp_path / "local").mkdir()
    expected = Programs(tmp_path / "local").python(PROGRAMS, name, redirected=False)
    assert programs.python(PROGRAMS, name).splitlines() == expected.splitlines()


def test_reads_belong_to_the_transaction_without_autocommit(programs: Programs) -> None:
    assert programs.python("-c", NO_LOST_UPDATE) == "SQLITE_BUSY_SNAPSHOT True True False\n"


def test_an_iterator_that_was_read_beyond_a_failed_set_is_refused(programs: Programs) -> None:
    assert programs.python("-c", CONTINUED_ITERATOR).split() == ["IntegrityError", "NotSupportedError"]
