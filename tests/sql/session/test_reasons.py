"""A session decides by an error's reason code, never by its text."""

from __future__ import annotations

import pytest

from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.pb.sql_pb2 import Reason, StatementError
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.transport import CallFailed


def test_a_reworded_error_keeps_its_reason():
    failure = CallFailed.from_status(GrpcError(Code.UNAVAILABLE, "an election is in progress", "NO_LEADER"))
    assert failure.copy().was_not_executed
    assert exceptions.is_locked(exceptions.from_statement_error(StatementError(code=5, reason=Reason.LOCK_TIMEOUT)))


def test_a_reason_of_a_later_release_is_no_reason():
    assert CallFailed.from_status(GrpcError(Code.UNAVAILABLE, "new", "INVENTED_LATER")).reason == Reason.NO_REASON


@pytest.mark.parametrize("text", ["database is locked", "interrupted"])
def test_a_trigger_that_raises_the_text_of_another_error_has_no_reason(text):
    raised = StatementError(code=1811, name="SQLITE_CONSTRAINT_TRIGGER", message=text)
    assert exceptions.from_statement_error(raised).reason_code == Reason.NO_REASON
