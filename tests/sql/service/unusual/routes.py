"""The clients that send a step. Each returns one error text for each outcome, and "" for a success.

Any SQL error is a valid outcome. The clients discard rows, and hang up on a large result. They use
only public interfaces, so a release can take the checkout's place.
"""

from __future__ import annotations

import json
import sqlite3
import urllib.error
from contextlib import closing
from functools import partial
from http.client import IncompleteRead
from multiprocessing.connection import Client

import dqlite_py
from harness.products import TOKEN
from tests.sql.service.unusual.programs import DRIVER_ROUTES, HRANA_ROUTES, RQLITE_ROUTES, Fault
from tests.sql.service.unusual.servers import TIMEOUT_S
from tests.sql.session.interleaving.interfaces import OPENER
from tests.sql.session.interleaving.steps import script_text

MAX_RESULT_BYTES = 24 << 20
MAX_ROWS = 20_000
MAX_CALLS_PER_STEP = 200
RETRY_TIMEOUT_S = 8
PARAMETERS = (1, "two", None, b"\0", 2.5)
OWN_RESULT = "from Python"
RQLITE_PATHS = {
    "execute": "execute?",
    "query": "query?",
    "request": "request?",
    "associative": "request?associative&",
    "atomic": "request?transaction&",
    "load": "load?",
}


def error_of(function, *arguments):
    """Call a function of the driver, and return the text of its SQL error or ""."""
    try:
        function(*arguments)
    except sqlite3.Error as error:
        return str(error) or type(error).__name__
    return ""


def http(servers, member, path, body=None, max_bytes=None):
    """Return the status and the body of a response. ``body`` is sent as JSON unless it is bytes."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    try:
        response = OPENER.open(f"http://{servers.endpoint(member)}{path}", data, TIMEOUT_S)
    except urllib.error.HTTPError as refusal:
        response = refusal
    with response:
        return response.status, response.read(max_bytes)


def _exchange(servers, member, path, body):
    """Return the JSON documents of a response, and "". Return none and a reason if there is no complete result."""
    try:
        status, content = http(servers, member, path, body, MAX_RESULT_BYTES)
    except (ConnectionError, IncompleteRead) as error:  # the server aborts a response that it cannot complete
        return [], repr(error)
    except urllib.error.URLError as error:
        if not isinstance(error.reason, ConnectionError):  # the server hangs up on a request that is too large
            raise
        return [], repr(error)
    if status == 500:
        raise Fault("internal error", content.decode().replace('"', ""))
    if status != 200:
        return [], f"status {status}: {content[:200].decode(errors='replace')}"
    if len(content) == MAX_RESULT_BYTES:
        return [], "the client hung up"
    try:
        return [json.loads(line) for line in content.splitlines()], ""
    except json.JSONDecodeError:  # a read with a limit does not report an aborted response
        return [], "incomplete response"


class DriverClient:
    """One connection of the driver or of an embedded member."""

    def __init__(self, connect, program, route):
        self._route, self._calls = route, 0
        self._connection = connect(
            autocommit=route in ("autocommit", "embedded") or -1,
            pipelined=route == "pipelined",
            foreign_keys=program.foreign_keys,
            timeout_s=RETRY_TIMEOUT_S,
            busy_timeout_s=1,
        )
        for name in program.functions:
            self._connection.create_function(name, -1, self._function, deterministic=True)
        if program.functions:
            self._connection.create_collation("own", lambda one, two: self._function() and (one > two) - (one < two))

    def _function(self, *_):
        self._calls += 1
        if self._calls > MAX_CALLS_PER_STEP:
            raise ValueError("too many calls")
        return OWN_RESULT

    def run(self, step):
        connection, self._calls = self._connection, 0
        if self._route == "executescript":
            errors = [error_of(connection.executescript, script_text(step.repeated))]
        else:
            if self._route in ("transaction", "pipelined") and not connection.in_transaction:
                error_of(connection.execute, "BEGIN")
            errors = [error_of(self._execute, sql) for sql in step.repeated]
        if not step.stays_open and (error := error_of(connection.commit)):
            errors += [error, error_of(connection.rollback)]
        return errors

    def _execute(self, sql):
        if self._route == "executemany" and ("?" in sql or sql.startswith(("INSERT", "UPDATE", "DELETE"))):
            self._connection.executemany(sql, [(value,) * sql.count("?") for value in PARAMETERS])
            return
        with closing(self._connection.execute(sql)) as cursor:
            size = 0
            for number, row in enumerate(cursor):
                size += sum(len(value) for value in row if isinstance(value, str | bytes))
                if size > MAX_RESULT_BYTES or number > MAX_ROWS:
                    break

    def close(self):
        self._connection.close()


class EmbeddedClient:
    def __init__(self, servers, database, program):
        self._channel = Client(("127.0.0.1", servers.embedded.address.metrics_port), authkey=TOKEN.encode())
        self._channel.send((database, program))
        self.close = self._channel.close

    def run(self, step):
        self._channel.send(step)
        if not self._channel.poll(5 * TIMEOUT_S):
            raise TimeoutError("the embedded connection does not respond")
        return self._channel.recv()


class RqliteClient:
    def __init__(self, servers, database, program):
        self._servers, self._database, self._foreign_keys = servers, database, program.foreign_keys

    def run(self, step):
        path, body = f"/db/{RQLITE_PATHS[step.route]}database={self._database}", step.repeated
        if step.route == "load":
            body = script_text(body).encode()
        elif self._foreign_keys:
            path += "&foreign_keys"
        documents, error = _exchange(self._servers, step.member, path, body)
        if error := error or documents[0].get("error"):
            return [error]
        return [result.get("error", "") for result in documents[0]["results"]]

    def close(self):
        """The API keeps no state."""


class HranaClient:
    """One stream at a time. After an incomplete response, the next step opens a new one."""

    def __init__(self, servers, database, program):
        self._servers, self._path, self._baton = servers, f"/hrana/{database}/v3", None
        self._opening = [f"PRAGMA foreign_keys = {program.foreign_keys}", "PRAGMA busy_timeout = 1000"]

    def run(self, step):
        if not self._baton:
            self._pipeline(step.member, [{"type": "execute", "stmt": {"sql": sql}} for sql in self._opening])
        statements = [{"stmt": {"sql": sql}} for sql in step.repeated]
        if step.route == "cursor":
            entries, error = self._send(step.member, "cursor", {"batch": {"steps": statements}})
            ends = [entry for entry in entries if entry.get("type") in ("step_end", "step_error", "error")]
            errors = [error] if error else [_message(entry.get("error")) for entry in ends]
        else:
            requests = {
                "hrana": [{"type": "execute", **statement} for statement in statements],
                "batch": [{"type": "batch", "batch": {"steps": statements}}],
                "sequence": [{"type": "sequence", "sql": script_text(step.repeated)}],
            }
            errors = self._pipeline(step.member, requests[step.route])
        if not step.stays_open:
            self._pipeline(step.member, [{"type": "execute", "stmt": {"sql": sql}} for sql in ("COMMIT", "ROLLBACK")])
        return errors

    def _send(self, member, endpoint, body):
        documents, error = _exchange(self._servers, member, f"{self._path}/{endpoint}", {"baton": self._baton, **body})
        self._baton = None if error else documents[0]["baton"]
        return documents, error

    def _pipeline(self, member, requests):
        documents, error = self._send(member, "pipeline", {"requests": requests})
        errors = [error] if error else []
        for result in [] if error else documents[0]["results"]:
            batch = result.get("response", {}).get("result", {})
            errors += map(_message, batch.get("step_errors", [result.get("error")]))
        return errors

    def close(self):
        if self._baton:
            self._pipeline(0, [{"type": "close"}])


def _message(error):
    return error["message"] if error else ""


class ShellClient:
    """Each step is one run of ``dqlite-py sql``. The member selects the source: input, a file, or input and a dump."""

    def __init__(self, servers, database, program):
        self._servers, self._database = servers, database
        self._opening = f"PRAGMA foreign_keys = {program.foreign_keys};\n"

    def run(self, step):
        script = script_text(step.repeated)
        (self._servers.directory / "file.sql").write_text(script, encoding="utf-8")
        text = self._opening + (script, ".read file.sql\n", f"{script}.tables\n.schema\n.dump\n")[step.member]
        return [self._servers.run_command(step.member, "sql", self._database, "-m", "csv", text=text)]

    def close(self):
        """Each run has ended already."""


def connection_name(route):
    """Return the name under which routes share a client."""
    return "hrana" if route in HRANA_ROUTES else route


def open_client(servers, database, program, step):
    if step.route in DRIVER_ROUTES:
        return DriverClient(partial(dqlite_py.connect, servers.url(database, step.member)), program, step.route)
    classes = {"embedded": EmbeddedClient, "shell": ShellClient, "hrana": HranaClient}
    chosen = RqliteClient if step.route in RQLITE_ROUTES else classes[connection_name(step.route)]
    return chosen(servers, database, program)
