"""An SQL database accessed over plain HTTP, as a replacement for ``sql.SharedDatabase``.

The meaning of the HTTP status is under test too. After any status other than 200, nothing has
happened, so an rqlite client may retry on another server. In a response with status 200, the error
text states whether the outcome is unknown.
"""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from http.client import HTTPException
from typing import Any, Final

from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient, RpcFailed
from harness.pki import trusting_context
from jepsen.workloads.session import TIMEOUT_S, Aborted, Session
from jepsen.workloads.sql import SETUP_TIMEOUT_S, Rows, SharedDatabase, to_python

UNKNOWN_OUTCOME_PREFIX: Final = "nobody knows whether this has happened"
EXISTS: Final = "already exists"
ENABLE_CHANGE_LOG: Final = "PRAGMA change_log=ON"


class HttpDatabase(SharedDatabase):
    """A database over HTTP, without idempotency keys, versions or interactive transactions."""

    def create(self, session: Session, *layout: sql.Statement) -> None:
        """Create the database and its schema. Raises RpcFailed on a timeout."""
        self._opener = _opener(session.cluster.nodes[0].client_files)
        self._scheme = "https" if session.cluster.nodes[0].client_files else "http"

        def attempt() -> bool:
            address = session.client(session.pick_server()).address
            try:
                self._post(address, "/db/execute?transaction&create", layout)
            except RpcFailed:
                return False
            except Aborted as refused:
                # An earlier attempt of unknown outcome created everything.
                return EXISTS in str(refused)
            return True

        if not session.retry_until(attempt, within_s=SETUP_TIMEOUT_S):
            raise RpcFailed("UNAVAILABLE", "no database before the start")

    def execute(
        self,
        session: Session,
        client: EtcdClient,
        statements: Sequence[sql.Statement],
        *,
        key: str = "",
        expected_version: int = 0,
    ) -> list[Rows]:
        """Run statements in one request and return the rows of each.

        Raises Aborted if nothing took effect, and RpcFailed if the outcome is unknown.
        """
        del session
        assert (key, expected_version) == ("", 0)
        return self._post(client.address, "/db/request?transaction", statements)

    def query(self, client: EtcdClient, statement: sql.Statement, **consistency: int) -> tuple[Rows, int]:
        """Return the rows, and 0 in place of a version. Raises Aborted or RpcFailed."""
        level = "linearizable"
        if consistency["consistency"] != sql.LINEARIZABLE:
            level = "none"
        if staleness_ms := consistency.get("max_staleness_ms"):
            level += f"&freshness={staleness_ms}ms"
        (rows,) = self._post(client.address, f"/db/query?level={level}", [statement])
        return rows, 0

    def enable_change_log(self, client: EtcdClient) -> None:
        """Enable the change log of the database."""
        self._post(client.address, "/db/execute?", [sql.Statement(sql=ENABLE_CHANGE_LOG)])

    def changes(self, client: EtcdClient, since: str, silent_s: float) -> Iterator[tuple[str, list[dict[str, Any]]]]:
        """Yield (position, changes) until the feed is silent for ``silent_s`` or is closed.

        Raises Aborted if the server refuses the feed or reports an error.
        """
        path = f"/db/changes?database={self.name}&since={since}"
        with self._open_response(client.address, path, None, silent_s) as response:
            while True:
                try:
                    line = response.readline()
                except (OSError, HTTPException):
                    return
                if not line.endswith(b"\n"):
                    return
                message = json.loads(line)
                if "error" in message:
                    raise Aborted(message["error"])
                yield message["position"], message.get("changes", [])

    def _post(self, address: str, path: str, statements: Sequence[sql.Statement]) -> list[Rows]:
        body = json.dumps([_to_json(one) for one in statements]).encode()
        url = f"{path}&database={self.name}"
        try:
            with self._open_response(address, url, body, TIMEOUT_S) as response:
                results = json.load(response)["results"]
        except (OSError, HTTPException, ValueError) as error:
            raise RpcFailed("UNKNOWN", repr(error)) from None
        for result in results:
            if "error" in result:
                text = str(result["error"])
                raise (RpcFailed("UNKNOWN", text) if text.startswith(UNKNOWN_OUTCOME_PREFIX) else Aborted(text))
        return [result.get("values", []) for result in results]

    @contextmanager
    def _open_response(self, address: str, path: str, body: bytes | None, timeout_s: float) -> Iterator[Any]:
        """Send a request. Raises Aborted for a refused connection or a status other than 200."""
        request = urllib.request.Request(f"{self._scheme}://{address}{path}", body)
        try:
            response = self._opener.open(request, timeout=timeout_s)
        except urllib.error.HTTPError as refused:
            with refused:
                raise Aborted(f"{refused.code}: {refused.read().decode()}") from None
        except (OSError, HTTPException) as error:
            if isinstance(getattr(error, "reason", None), ConnectionRefusedError):
                raise Aborted("connection refused") from None
            raise RpcFailed("UNKNOWN", repr(error)) from None
        with response:
            yield response


def _opener(files: Mapping[str, str]) -> urllib.request.OpenerDirector:
    """Return a URL opener that uses the given TLS files, if any."""
    context = trusting_context(files.get("cafile"))
    if "certfile" in files:
        context.load_cert_chain(files["certfile"], files.get("keyfile"))
    # Ignore proxies that are configured in the environment.
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    return urllib.request.build_opener(*handlers)


def _to_json(statement: sql.Statement) -> list[Any]:
    values = [to_python(one) for each in statement.parameters for one in each.positional]
    return [statement.sql, *values]
