"""A client that uses its own table in a program's database while the program runs."""

from __future__ import annotations

import json
import sqlite3
import threading
from contextlib import closing
from itertools import count

import dqlite_py
from harness.processes import eventually
from tests.sql.service.unusual.programs import Fault
from tests.sql.service.unusual.routes import http
from tests.sql.service.unusual.rules import PRAGMAS
from tests.sql.service.unusual.servers import TIMEOUT_S

PAUSE_S = 0.004
WRITES_PER_OBSERVATION = 12
SQLITE_BUSY = 5
RETRY_STATUSES = (429, 503)
UNKNOWN_OUTCOME = "nobody knows whether this has happened"
INSERT = "INSERT INTO bystander (id) VALUES (?)"
# These pragmas do something, or describe the database instead of the connection.
NOT_SETTINGS = {
    *("application_id", "user_version", "schema_version", "data_version", "page_count", "freelist_count"),
    *("change_log", "optimize", "incremental_vacuum", "wal_checkpoint", "shrink_memory", "compile_options"),
    *("cache_size", "cache_spill", "hard_heap_limit", "soft_heap_limit"),  # the server itself varies these
}
QUERIES = (
    "SELECT bystander.id, 'a' LIKE 'A', lower('A'), hex('a') FROM bystander WHERE id < 0",
    *(
        f"PRAGMA {name}"
        for name in PRAGMAS
        if name not in NOT_SETTINGS and not name.endswith(("list", "info", "_check"))
    ),
)
# The first request runs on the leader's connection for writes, and the second on a connection for reads.
OBSERVATIONS = {"request?transaction&": ("UPDATE bystander SET id = id WHERE id = -1", *QUERIES), "query?": QUERIES}


class Bystander:
    """Writes on a thread between ``start`` and ``stop``, through the driver and rqlite's API in turn."""

    def __init__(self, servers, database):
        self._servers, self._database = servers, database
        self._stopped, self._thread = threading.Event(), threading.Thread(target=self._work)
        self._acknowledged, self._refused, self._expected, self._failure = set(), set(), {}, None

    @property
    def writes(self):
        return len(self._acknowledged)

    def _connect(self):
        return closing(dqlite_py.connect(self._servers.url(self._database), autocommit=True, timeout_s=TIMEOUT_S))

    def start(self):
        with self._connect() as connection:
            connection.executescript(
                "CREATE TABLE bystander (id INTEGER PRIMARY KEY); INSERT INTO bystander VALUES (-1), (-2)"
            )
        self._observe_until_served(0)
        self._thread.start()

    def stop(self):
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()

    def _work(self):
        try:
            with self._connect() as connection:
                for number in count(1):
                    self._write(connection, number)
                    if number % WRITES_PER_OBSERVATION == 0:
                        self._observe(number // WRITES_PER_OBSERVATION)
                    if self._stopped.wait(PAUSE_S):
                        return
        except Exception as error:
            self._failure = error

    def _write(self, connection, number):
        if number % 2 == 0:
            if self._post(number, "execute?", [[INSERT, number]]):
                self._acknowledged.add(number)
            return
        try:
            connection.execute(INSERT, (number,))
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", None) != SQLITE_BUSY:
                raise Fault("bystander blamed", error, "through the driver") from error
            self._refused.add(number)
        else:
            self._acknowledged.add(number)

    def _post(self, member, path, statements):
        """Return the results of a request, or None after a busy timeout, an overload or a leader change."""
        status, content = http(self._servers, member, f"/db/{path}database={self._database}", statements)
        if status in RETRY_STATUSES or UNKNOWN_OUTCOME.encode() in content:
            return None
        response = json.loads(content)
        if error := response.get("error") or response["results"][0].get("error"):
            raise Fault("bystander blamed", error, f"through /db/{path}, with status {status}")
        return response["results"]

    def _observe(self, member):
        """Compare column names and settings with the first ones. Return whether both requests were served."""
        for path, statements in OBSERVATIONS.items():
            if not (results := self._post(member, path, statements)):
                return False
            for sql, found, expected in zip(
                statements, results, self._expected.setdefault(path, results), strict=False
            ):
                if found != expected:
                    raise Fault("leak", sql, f"through /db/{path}: {found} instead of {expected}")
        return True

    def _observe_until_served(self, member):
        eventually(lambda: self._observe(member), "the bystander's queries are served", TIMEOUT_S)

    def check(self):
        """Raise what has ended the thread."""
        if self._failure:
            raise self._failure

    def check_finally(self):
        """After ``stop``, check the settings on each member, and the rows."""
        self.check()
        for member in range(3):
            self._observe_until_served(member)
        with self._connect() as connection:
            stored = {number for (number,) in connection.execute("SELECT id FROM bystander")}
        if lost := self._acknowledged - stored:
            raise Fault("lost write", "acknowledged rows are missing", str(sorted(lost)))
        if stored & self._refused:
            raise Fault("lost write", "refused rows are present", str(sorted(stored & self._refused)))
