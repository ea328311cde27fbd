"""The messages of SQL over HTTP: no wording of etcd, and a clear statement about the outcome."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.server.api.dispatch import DEADLINE_EXCEEDED_MESSAGE
from dqlite_py.server.api.error_codes import STATUS_BY_ERROR, Code
from dqlite_py.server.api.sql_http import error_messages
from dqlite_py.server.api.sql_http.error_messages import NOT_RUN_PREFIX, OUTCOME_UNKNOWN_PREFIX, RETRY_ADVICE
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.response import BufferedResponse, ResultsWriter
from tests.kit.clients.web_client import RecordedResponse
from tests.server.api.sql_http.handlers import status_of

TEMPORARY = [*errors.LEADERLESS_ERRORS, errors.RequestTimeout, errors.ServerStopped, errors.TooManyRequests]


def respond(refused: GrpcError, *, has_written: bool = False, writes_in_flight: int = 0) -> Any:
    """Return the JSON response to a request of one statement that ``refused`` has stopped."""

    async def run() -> Any:
        recorded = RecordedResponse()
        response = BufferedResponse(recorded)
        results = ResultsWriter(response, UrlOptions.parse(""))
        results.has_written, results.writes_in_flight = has_written, writes_in_flight
        try:
            await results.end_with_grpc_error(refused, 1)
        except GrpcError:
            await response.send_refusal(refused)
        return recorded.json()

    return asyncio.run(run())


def test_no_message_has_a_prefix_of_the_wire_protocol() -> None:
    for code, text in STATUS_BY_ERROR.values():
        message = error_messages.refusal_message(GrpcError(code, text))
        assert "etcdserver" not in message
        assert not message.startswith("dqlite:")


@pytest.mark.parametrize("kind", TEMPORARY)
def test_a_temporary_failure_before_any_write_advises_a_retry(kind: type[errors.DqliteError]) -> None:
    assert respond(status_of(kind))["error"].endswith(RETRY_ADVICE)


@pytest.mark.parametrize("kind", TEMPORARY)
def test_a_write_in_flight_is_never_advised_to_retry_if_it_may_have_committed(kind: type[errors.DqliteError]) -> None:
    response = respond(status_of(kind), writes_in_flight=1)
    if issubclass(kind, errors.OutcomeUnknown):
        message = response["results"][0]["error"]
        assert message.startswith(OUTCOME_UNKNOWN_PREFIX)
        assert RETRY_ADVICE not in message
    else:
        assert response["error"].endswith(RETRY_ADVICE)


def test_a_failure_after_a_commit_does_not_claim_that_nothing_was_committed() -> None:
    message = respond(status_of(errors.NoLeader), has_written=True)["results"][0]["error"]
    assert message.startswith(NOT_RUN_PREFIX)
    assert RETRY_ADVICE not in message


def test_a_load_with_an_unknown_outcome_keeps_its_message_as_an_error_status() -> None:
    message = error_messages.outcome_unknown_message(status_of(errors.LeaderChanged))
    assert respond(GrpcError(Code.UNAVAILABLE, message))["error"] == message


def test_a_permanent_refusal_does_not_advise_a_retry() -> None:
    assert RETRY_ADVICE not in respond(status_of(PermissionDenied))["error"]


def test_a_deadline_names_the_url_option() -> None:
    assert "timeout" in respond(GrpcError(Code.DEADLINE_EXCEEDED, DEADLINE_EXCEEDED_MESSAGE))["error"]
