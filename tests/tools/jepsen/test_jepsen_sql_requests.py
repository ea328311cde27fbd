"""How the tester classifies SQL responses and errors: done, not done, or unknown."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from typing import Any, cast

import pytest

from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.workloads import sql as requests
from jepsen.workloads.session import Aborted, Session
from jepsen.workloads.sql import Run, SharedDatabase, StatementRefused, statement

DONE = sql.ExecuteResponse(version=8)
CHANGED = sql.ExecuteResponse(error=sql.StatementError(name="SQLITE_BUSY_SNAPSHOT"))
REFUSED = sql.ExecuteResponse(error=sql.StatementError(name="SQLITE_CONSTRAINT_CHECK"))
LOST = RpcFailed("UNAVAILABLE", "etcdserver: request timed out")
NO_LEADER = RpcFailed("UNAVAILABLE", "etcdserver: no leader")
OPEN = sql.TransactResponse(open=True)
COMMITTED = sql.TransactResponse(version=8)


class ScriptedCluster:
    """A fake cluster, client and session that returns prescribed responses in order."""

    def __init__(self, *responses: Any) -> None:
        self._responses = list(responses)
        self.requests: list[Any] = []
        self.random = random.Random(0)
        self.stopping = threading.Event()
        self.stopping.set()

    def pick_server(self) -> None:
        return None

    def client(self, _node: None) -> ScriptedCluster:
        return self

    def call(self, request: Any, _timeout_s: float) -> Any:
        self.requests.append(request)
        return next(self)

    def transact(self, _timeout_s: float) -> ScriptedCluster:
        return self

    def __enter__(self) -> ScriptedCluster:
        return self

    def __exit__(self, *_: object) -> None:
        return None

    def __iter__(self) -> Iterator[Any]:
        return self

    def send(self, request: Any) -> None:
        self.requests.append(request)

    def __next__(self) -> Any:
        response = self._responses.pop(0)
        if isinstance(response, Exception):
            raise response
        return response


@pytest.fixture(autouse=True)
def no_response_is_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "DISCARDED_RESPONSE_SHARE", 0)


def execute(members: ScriptedCluster, key: str) -> None:
    session, client = cast(Session, members), cast(EtcdClient, members)
    SharedDatabase("d").execute(session, client, [statement("SELECT 1")], key=key)


def transact(members: ScriptedCluster, key: str) -> None:
    def work(run: Run) -> None:
        run("SELECT 1")

    session, client = cast(Session, members), cast(EtcdClient, members)
    SharedDatabase("d").transact(session, client, work, key=key)


def test_only_a_request_with_an_idempotency_key_is_retried_unchanged() -> None:
    members = ScriptedCluster(LOST, DONE)
    execute(members, "0:k")
    assert members.requests[0] == members.requests[1]
    with pytest.raises(RpcFailed, match="timed out"):
        execute(ScriptedCluster(LOST, DONE), "")


def test_a_refused_statement_decides_nothing_while_the_first_request_may_be_under_way(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for responses in ([REFUSED], [LOST, CHANGED]):
        with pytest.raises(StatementRefused):
            execute(ScriptedCluster(*responses), "0:k")
    monkeypatch.setattr(requests, "RETRY_TIMEOUT_S", 0)
    with pytest.raises(RpcFailed, match="timed out"):
        execute(ScriptedCluster(LOST, REFUSED), "0:k")


def test_a_definite_failure_is_not_retried() -> None:
    with pytest.raises(RpcFailed, match="no leader"):
        execute(ScriptedCluster(NO_LEADER), "0:k")
    for lost_at in range(2):
        with pytest.raises(Aborted, match="before its commit"):
            transact(ScriptedCluster(*[OPEN] * lost_at, LOST), "")


def test_a_commit_without_a_response_is_looked_up_by_its_key() -> None:
    transact(ScriptedCluster(OPEN, OPEN, LOST, COMMITTED), "0:k")
    with pytest.raises(Aborted, match="key is not known"):
        transact(ScriptedCluster(OPEN, OPEN, LOST, OPEN), "0:k")
    with pytest.raises(RpcFailed, match="timed out"):
        transact(ScriptedCluster(OPEN, OPEN, LOST), "")
