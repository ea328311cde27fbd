"""The harness recognises the server's real messages wherever it classifies an error by its text."""

from __future__ import annotations

from contextlib import closing

import apsw
import pytest

from dqlite_py import errors
from dqlite_py.etcd.auth import refusals
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.server.api.error_codes import STATUS_BY_ERROR, grpc_status_of
from dqlite_py.server.api.sql_http import error_messages
from dqlite_py.sql.service import feed
from dqlite_py.sql.service.intent import SqlWriteIntent
from dqlite_py.sql.service.machine import enforce_quota
from jepsen.model.database import EXISTS, MISSING
from jepsen.noisy import pressure
from jepsen.workloads import databases, feed_resume, http_database


def over_http(kind: type[errors.DqliteError]) -> str:
    return error_messages.refusal_message(GrpcError(*STATUS_BY_ERROR[kind]))


def test_only_an_unknown_outcome_over_http_is_recorded_as_unknown() -> None:
    refused = GrpcError(*grpc_status_of(errors.LeaderChanged()))
    assert error_messages.outcome_unknown_message(refused).startswith(http_database.UNKNOWN_OUTCOME_PREFIX)
    assert not error_messages.not_run_message(refused).startswith(http_database.UNKNOWN_OUTCOME_PREFIX)


@pytest.mark.parametrize("kind", [errors.DatabaseNotFound, feed.NothingKept, feed.UnknownPosition, feed.NotKept])
def test_each_refusal_of_a_feed_is_recognised(kind: type[errors.DqliteError]) -> None:
    assert any(fragment in STATUS_BY_ERROR[kind][1] for fragment in feed_resume.REFUSALS)


def test_a_missing_and_an_existing_database_are_recognised_by_their_codes() -> None:
    codes = [STATUS_BY_ERROR[kind][0].name for kind in (errors.DatabaseNotFound, errors.DatabaseExists)]
    assert [databases.OUTCOME_BY_CODE[code] for code in codes] == [MISSING, EXISTS]


def test_an_exceeded_quota_is_recognised() -> None:
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute("CREATE TABLE t(a)")
        with pytest.raises(StatementError) as refused:
            enforce_quota(connection, SqlWriteIntent(quota_bytes=1), before_bytes=0)
    assert databases.QUOTA_TEXT in refused.value.message


@pytest.mark.parametrize("kind", [errors.NoSpace, errors.CopyRefused])
def test_a_lack_of_space_is_recognised(kind: type[errors.DqliteError]) -> None:
    assert pressure.DISK_FULL.search(STATUS_BY_ERROR[kind][1])
    assert pressure.DISK_FULL.search(over_http(kind))


@pytest.mark.parametrize("kind", [refusals.PermissionDenied, refusals.InvalidAuthToken, refusals.WrongPassword])
def test_a_denial_is_recognised(kind: type[errors.DqliteError]) -> None:
    assert pressure.DENIED.search(STATUS_BY_ERROR[kind][1])
    assert pressure.DENIED.search(over_http(kind))
