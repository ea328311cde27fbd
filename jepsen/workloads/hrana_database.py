"""An SQL database accessed through Hrana, with the requests that libSQL's clients send.

The meaning of the error codes is under test too. An outcome is unknown only if the request that
commits gets no response, or the code OUTCOME_UNKNOWN. Every other error, and any failure of a
transaction before its COMMIT is sent, is recorded as having had no effect.
"""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPException
from typing import Any, Final, TypeVar

from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.workloads.http_database import HttpDatabase
from jepsen.workloads.session import TIMEOUT_S, Aborted, Session
from jepsen.workloads.sql import TRANSACTION_S, Rows, Run, StatementRefused, statement, to_python

T = TypeVar("T")
Json = dict[str, Any]

OUTCOME_UNKNOWN: Final = "OUTCOME_UNKNOWN"
TRANSACTION_LOST: Final = "TRANSACTION_LOST"
CLOSE: Final = {"type": "close"}
OTHER_MEMBER_SHARE: Final = 0.5


class HranaDatabase(HttpDatabase):
    """A database over Hrana, in which every read is linearizable. It is created through rqlite's API."""

    def execute(
        self,
        session: Session,
        client: EtcdClient,
        statements: Sequence[sql.Statement],
        *,
        key: str = "",
        expected_version: int = 0,
    ) -> list[Rows]:
        """Run statements as one conditional batch, and return the rows of each.

        Raises Aborted if nothing took effect, and RpcFailed if the outcome is unknown.
        """
        assert (key, expected_version) == ("", 0)
        begin = statement(session.random.choice(("BEGIN", "BEGIN IMMEDIATE")))
        steps: list[Json] = [{"stmt": _encode(begin)}]
        for each in (*statements, statement("COMMIT")):
            steps.append({"stmt": _encode(each), "condition": {"type": "ok", "step": len(steps) - 1}})
        uncommitted = {"type": "not", "cond": {"type": "ok", "step": len(steps) - 1}}
        steps.append({"stmt": _encode(statement("ROLLBACK")), "condition": uncommitted})
        response = self._pipeline(
            client.address, None, [{"type": "batch", "batch": {"steps": steps}}, CLOSE], TIMEOUT_S
        )
        result = _first_result(response)
        for error in filter(None, result["step_errors"]):
            raise _failure(error)  # clients report only the first error
        return [_rows(step) for step in result["step_results"][1:-2]]

    def query(self, client: EtcdClient, statement: sql.Statement, **consistency: int) -> tuple[Rows, int]:
        """Return the rows, and 0 in place of a version. Raises Aborted or RpcFailed."""
        assert consistency["consistency"] == sql.LINEARIZABLE
        return _rows(_first_result(self._pipeline(client.address, None, [_execute(statement), CLOSE], TIMEOUT_S))), 0

    def transact(self, session: Session, client: EtcdClient, work: Callable[[Run], T], *, key: str = "") -> T:
        """Run ``work`` in an interactive transaction, commit, and return its result.

        Raises Aborted if nothing took effect, and RpcFailed if the outcome is unknown.
        """
        assert not key
        return self.transact_from(session.random.choice(("BEGIN", "BEGIN IMMEDIATE")), session, client, work)

    def transact_from(self, begin: str, session: Session, client: EtcdClient, work: Callable[[Run], T]) -> T:
        """Like ``transact``, with this first statement. Later requests go to random members."""
        baton: str | None = None

        def send(requests: list[Json]) -> Json:
            nonlocal baton
            moves = baton is not None and session.random.random() < OTHER_MEMBER_SHARE
            address = (session.client(session.pick_server()) if moves else client).address
            response = self._pipeline(address, baton, requests, TRANSACTION_S)
            baton = response["baton"]
            return _first_result(response)

        def run(text: str, *parameters: Any) -> Rows:
            return _rows(send([_execute(statement(text, *parameters))]))

        try:
            try:
                run(begin)
                done = work(run)
            except RpcFailed as error:
                raise Aborted(f"lost before its commit: {error}") from error
            except StatementRefused as error:
                if error.name != TRANSACTION_LOST:
                    raise
                # A program may ignore the error. If this COMMIT has any effect, a checker finds it.
                with suppress(Aborted, RpcFailed):
                    run("COMMIT")
                raise
            send([_execute(statement("COMMIT")), CLOSE])
        except Aborted:
            if baton is not None:
                with suppress(Aborted, RpcFailed):  # the transaction then times out
                    self._pipeline(client.address, baton, [CLOSE], TIMEOUT_S)
            raise
        return done

    def _pipeline(self, address: str, baton: str | None, requests: list[Json], timeout_s: float) -> Json:
        """Send a pipeline and return its response. Raises Aborted or RpcFailed."""
        body = json.dumps({"baton": baton, "requests": requests}).encode()
        request = urllib.request.Request(f"{self._scheme}://{address}/hrana/{self.name}/v2/pipeline", body)
        try:
            try:
                with self._opener.open(request, timeout=timeout_s) as response:
                    return dict(json.load(response))
            except urllib.error.HTTPError as refused:
                with refused:
                    if refused.code == HTTPStatus.NOT_FOUND:
                        raise Aborted("this version does not serve Hrana") from None
                    raise _failure(json.load(refused)) from None
        except (OSError, HTTPException, ValueError) as error:
            if isinstance(getattr(error, "reason", None), ConnectionRefusedError):
                raise Aborted("connection refused") from None
            raise RpcFailed("UNKNOWN", repr(error)) from None


def _failure(error: Json) -> Exception:
    if error["code"] == OUTCOME_UNKNOWN:
        return RpcFailed("UNKNOWN", error["message"])
    return StatementRefused(
        sql.StatementError(name=error.get("extended_code", error["code"]), message=error["message"])
    )


def _first_result(response: Json) -> Json:
    first = response["results"][0]
    if first["type"] == "error":
        raise _failure(first["error"])
    return dict(first["response"]["result"])


def _execute(one: sql.Statement) -> Json:
    return {"type": "execute", "stmt": _encode(one)}


def _encode(one: sql.Statement) -> Json:
    values = [to_python(value) for each in one.parameters for value in each.positional]
    args = [{"type": "integer" if isinstance(value, int) else "text", "value": str(value)} for value in values]
    return {"sql": one.sql, "args": args, "want_rows": True}


def _rows(result: Json) -> Rows:
    return [
        [int(cell["value"]) if cell["type"] == "integer" else cell["value"] for cell in row] for row in result["rows"]
    ]
