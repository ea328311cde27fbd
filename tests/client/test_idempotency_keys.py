"""The idempotency keys of a connection's writes, and its recovery when servers evict its record."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import grpc
import pytest

import dqlite_py
from dqlite_py.sql.service import idempotency, idempotency_table
from dqlite_py.sql.session import idempotency_keys
from tests.kit.fakes.sql import FakeSql

INSERT = "INSERT INTO t VALUES(1)"


@pytest.fixture
def fake() -> Iterator[FakeSql]:
    with FakeSql() as service:
        yield service


@pytest.fixture
def stored(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The keys under which writes have been committed."""
    recorded: list[str] = []
    store = idempotency.store_record

    def recording(session: Any, key: str, *arguments: Any, **options: Any) -> None:
        recorded.append(key)
        store(session, key, *arguments, **options)

    monkeypatch.setattr(idempotency, "store_record", recording)
    return recorded


@pytest.fixture
def connection(fake: FakeSql) -> Iterator[dqlite_py.Connection]:
    with closing(dqlite_py.connect(fake.url(), autocommit=True)) as opened:
        opened.execute("CREATE TABLE t(a)")
        yield opened


def clients(stored: list[str]) -> int:
    return len({idempotency_table.client_key_range(key) for key in stored})


def count(connection: Any) -> int:
    return int(connection.execute("SELECT count(*) FROM t").fetchone()[0])


def test_writes_and_transactions_of_a_connection_are_one_client(connection: Any, stored: Any) -> None:
    connection.executescript(f"{INSERT}; BEGIN; {INSERT}; COMMIT; {INSERT}")
    assert (len(set(stored)), clients(stored), stored) == (3, 1, sorted(stored))


def test_a_forked_process_is_another_client(connection: Any, stored: Any, monkeypatch: Any) -> None:
    connection.execute(INSERT)
    child_id = os.getpid() + 1
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: child_id)
        connection.execute(INSERT)
    assert clients(stored) == 2


def test_a_client_id_is_replaced_before_it_is_too_old(connection: Any, stored: Any, monkeypatch: Any) -> None:
    assert idempotency_keys.CLIENT_ID_LIFETIME_VERSIONS <= idempotency.RETAINED_ENTRIES  # two versions for each entry
    monkeypatch.setattr(idempotency_keys, "CLIENT_ID_LIFETIME_VERSIONS", 18)
    for _ in range(25):
        connection.execute(INSERT)
    assert clients(stored) == 3


@pytest.mark.parametrize("script", [INSERT, f"BEGIN; {INSERT}; COMMIT"])
def test_an_evicted_connection_recovers_transparently(
    fake: FakeSql, connection: Any, stored: Any, monkeypatch: Any, script: str
) -> None:
    monkeypatch.setattr(idempotency_table, "MAX_RECORD_BYTES", 600)
    for _ in range(4):
        with closing(dqlite_py.connect(fake.url(), autocommit=True)) as other:
            other.execute(INSERT)
    fake.calls.clear()
    connection.executescript(script)
    assert len(fake.calls) == 3  # the refused attempt, a query for the version, the write
    assert count(connection) == len(stored) == 5


def test_a_retry_that_finds_no_record_is_not_sent_under_a_new_key(fake: FakeSql, connection: Any) -> None:
    fake.fail_next("Execute", done=True)
    too_old = "dqlite: the idempotency key is too old to tell whether its request took effect"
    fake.fail_next("Execute", code=grpc.StatusCode.FAILED_PRECONDITION, detail=too_old)
    with pytest.raises(dqlite_py.OutcomeUnknown):
        connection.execute(INSERT)
    assert count(connection) == 1
    connection.execute(INSERT)
    assert count(connection) == 2
