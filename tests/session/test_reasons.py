"""Reason codes, and the sentences that stand for them in released drivers and servers."""

from __future__ import annotations

import pytest

from dqlite_py import released_errors
from dqlite_py.api.error_codes import STATUS_BY_ERROR, grpc_error_of
from dqlite_py.errors import DatabasesDiscarded
from dqlite_py.http.grpc.service import Code, GrpcError
from dqlite_py.pb.sql_pb2 import Reason, StatementError
from dqlite_py.session import exceptions
from dqlite_py.session.transport import CallFailed


def test_the_sentences_that_released_drivers_match_are_unchanged():
    sentences = {name: text for name, text in vars(released_errors).items() if name.isupper() and name[0] != "_"}
    assert sentences == {
        "LOCKED": "database is locked",
        "INTERRUPTED": "interrupted",
        "FUNCTION_FAILED": "user-defined function raised exception",
        "TEMPORARY_LOST": "the temporary tables of this connection were lost",
        "TRANSACTION_TOO_LARGE": "transaction rolled back: the transaction changes more than",
        "UNKNOWN_REQUEST": "a transaction begins once, and a request says what it wants",
        "NO_DATABASE": "dqlite: no such database",
        "OVER_QUOTA": "the database may have",
        "KEY_FORGOTTEN": "dqlite: the idempotency key is too old to tell whether its request took effect",
        "RESPONSE_EVICTED": "dqlite: the idempotency key is too old to return its response; a request has run under it",
    }


@pytest.mark.parametrize(
    "kind", [kind for kind in STATUS_BY_ERROR if kind is not DatabasesDiscarded], ids=lambda kind: kind.__name__
)
def test_a_status_has_the_reason_that_its_text_has_in_a_released_server(kind):
    status = grpc_error_of(kind(**dict.fromkeys(kind.FIELDS, 0)))
    assert Reason.Value(status.reason or "NO_REASON") == released_errors.reason_of_status(status.code.name, status.text)


def test_a_reworded_error_keeps_its_reason():
    failure = CallFailed.from_status(GrpcError(Code.UNAVAILABLE, "an election is in progress", "NO_LEADER"))
    assert failure.copy().was_not_executed
    assert exceptions.is_locked(exceptions.from_statement_error(StatementError(code=5, reason=Reason.LOCK_TIMEOUT)))


def test_an_oversized_transaction_has_a_reason_on_a_released_server():
    error = StatementError(code=18, message=f"{released_errors.TRANSACTION_TOO_LARGE} 1024 MiB of pages")
    assert exceptions.from_statement_error(error).reason_code == Reason.TRANSACTION_TOO_LARGE


def test_a_reason_of_a_later_release_is_no_reason():
    assert CallFailed.from_status(GrpcError(Code.UNAVAILABLE, "new", "INVENTED_LATER")).reason == Reason.NO_REASON


@pytest.mark.parametrize("text", [released_errors.LOCKED, released_errors.INTERRUPTED, released_errors.TEMPORARY_LOST])
def test_a_trigger_that_raises_such_a_sentence_has_no_reason(text):
    raised = StatementError(code=1811, name="SQLITE_CONSTRAINT_TRIGGER", message=text)
    assert exceptions.from_statement_error(raised).reason_code == Reason.NO_REASON
