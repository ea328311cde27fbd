"""Senders of attacks: through the driver, or as pre-encoded gRPC or HTTP requests.

Requests are encoded once and large responses are not decoded, which leaves the CPU to the servers.
"""

from __future__ import annotations

import base64
import json
import re
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from http.client import HTTPConnection, HTTPException

import dqlite_py
from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import RpcFailed
from jepsen.noisy.accounts import PASSWORD, TIMEOUT_S, connect, etcd_client
from jepsen.noisy.phases import BACKUP, DRIVER, GRPC, HTTP, Attack

OK = "ok"
CHUNK_BYTES = 1 << 18
ERROR_MAX_BYTES = 2000
DRIVER_TIMEOUT_S = 600.0

Send = Callable[[], str]
"""Sends one request, and returns OK or the text of its error."""


@dataclass(frozen=True)
class Target:
    """A member's client address, and the user that connects to it."""

    address: str
    user: str
    token: str


def driver_sender(attack: Attack, target: Target) -> Send:
    """Return a sender with a driver connection of its own."""
    database = attack.database_of(target.user)
    connection = connect(target.user, target.address, database, DRIVER_TIMEOUT_S)
    parameters = _named(attack.named_parameters) or ()

    def send() -> str:
        try:
            cursor = connection.execute(attack.sql, parameters)
            for _ in cursor:
                _stall_if(attack.unread)
        except (dqlite_py.Error, MemoryError, OverflowError) as error:  # as sqlite3 raises them
            return f"{type(error).__name__}: {error}"
        return OK

    return send


def grpc_sender(attack: Attack, target: Target) -> Send:
    """Return a sender with a gRPC connection of its own."""
    client = etcd_client(target.address)
    client.wait_connected(TIMEOUT_S)
    client.use_token(target.token)
    method, request = _grpc_request(attack.sql, *_shape(attack, target))
    response_type = getattr(sql, f"{method}Response")

    def send() -> str:
        last = b""
        try:
            with client.download(f"/dqlite.v1.SQL/{method}", request, None) as responses:
                for last in responses:
                    _stall_if(attack.unread and len(last) > ERROR_MAX_BYTES)
        except RpcFailed as error:
            return str(error)
        if method == "Backup" or len(last) > ERROR_MAX_BYTES:
            return OK
        return response_type.FromString(last).error.message or OK

    return send


def http_sender(attack: Attack, target: Target) -> Send:
    """Return a sender that opens an HTTP connection for each request."""
    path, body = _http_request(attack.sql, *_shape(attack, target))
    headers = basic_authorization(target.user, PASSWORD)
    return lambda: http_call(target.address, path, body, headers, unread=attack.unread)


SENDERS = {DRIVER: driver_sender, GRPC: grpc_sender, HTTP: http_sender}


def basic_authorization(user: str, password: str) -> dict[str, str]:
    """Return the header of HTTP's basic authentication."""
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


def http_call(address: str, path: str, body: bytes | None, headers: dict[str, str], *, unread: bool = False) -> str:
    """Send one request, and return OK or the text of its error."""
    connection = HTTPConnection(address, timeout=10 * TIMEOUT_S)
    tail = b""
    try:
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        while chunk := response.read1(CHUNK_BYTES):
            _stall_if(unread and response.status == 200 and len(chunk) > ERROR_MAX_BYTES)
            tail = (tail + chunk[-ERROR_MAX_BYTES:])[-ERROR_MAX_BYTES:]
    except (OSError, HTTPException) as error:
        return f"{type(error).__name__}: {error}"
    finally:
        connection.close()
    text = tail.decode(errors="replace")
    if response.status != 200:
        return f"HTTP {response.status}: {text.strip()}"
    failure = re.search(r'"error":\s*(?:\{\s*"message":\s*)?"((?:[^"\\]|\\.)*)', text)  # rqlite's or Hrana's
    return failure[1] if failure else OK


def _stall_if(condition: bool) -> None:
    """Stop reading until the process ends."""
    if condition:
        threading.Event().wait()


def _shape(attack: Attack, target: Target) -> tuple[str, bool, int]:
    return attack.database_of(target.user), bool(attack.writes), attack.named_parameters


@cache
def _named(count: int) -> dict[str, int]:
    return {f"p{number}": number for number in range(count)}


@cache
def _grpc_request(text: str, database: str, writes: bool, parameters: int) -> tuple[str, bytes]:
    if text == BACKUP:
        return "Backup", sql.BackupRequest(database=database).SerializeToString()
    statement = sql.Statement(sql=text)
    if parameters:
        named = statement.parameters.add().named
        for name, value in _named(parameters).items():
            named[name].integer = value
    if writes:
        request = sql.ExecuteRequest(database=database, statements=[statement])
        return "Execute", request.SerializeToString()
    return "Query", sql.QueryRequest(database=database, statement=statement).SerializeToString()


@cache
def _http_request(text: str, database: str, writes: bool, parameters: int) -> tuple[str, bytes | None]:
    if text == BACKUP:
        return f"/db/backup?database={database}", None
    statement = [text, _named(parameters)] if parameters else text
    path = f"/db/{'execute' if writes else 'query'}?database={database}"
    return path, json.dumps([statement]).encode()
