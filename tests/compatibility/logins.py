"""Generates and records transactions during which an earlier login of their process expires."""

from __future__ import annotations

import json
import sqlite3
import time
from contextlib import closing, contextmanager
from dataclasses import dataclass
from random import Random
from urllib.request import Request

import dqlite_py
from harness.processes import Cluster
from harness.products import Options
from tests.compatibility.costs import measuring
from tests.compatibility.transcripts import Observation
from tests.session.interleaving.interfaces import OPENER, TIMEOUT_S

TOKEN_LIFETIME_S = 6  # a token's expiry is rounded down to a second
CONNECT_AFTER_S = 4
PASSWORD = "a password"
SCHEMA = "CREATE TABLE entry (data); CREATE TABLE counter (value); INSERT INTO counter VALUES (0)"
QUERIES = ("SELECT value FROM counter", "SELECT count(*), sum(length(data)) FROM entry")
SMALL_WRITE, LARGE_WRITE = "UPDATE counter SET value = value + 1", "INSERT INTO entry VALUES (?)"
LARGE_VALUE_BYTES = 1_000_000  # the driver cannot replay five of these


@dataclass(frozen=True)
class Transaction:
    """The statements of a new connection, before and after the token of an older connection expires."""

    before: tuple[str, ...]
    after: tuple[str, ...]


def generate_transaction(seed):
    random = Random(f"{seed} logins")
    writes = random.choice(((), (SMALL_WRITE,), (LARGE_WRITE,) * 5, (LARGE_WRITE,) * 6))
    before = random.choice(("BEGIN", "BEGIN IMMEDIATE")), *random.choices(QUERIES, k=2), *writes
    return Transaction(before, (*random.choices((*QUERIES, SMALL_WRITE), k=3), "COMMIT", *QUERIES))


@contextmanager
def server_with_signed_tokens(product, directory):
    """Start a cluster of one member with authentication, and yield its endpoint."""
    directory.mkdir()
    (directory / "password").write_text(PASSWORD)
    (directory / "key").write_text("k" * 64)
    flags = (
        f"--root-password-file={directory / 'password'}",
        f"--auth-token=jwt,sign-method=HS256,priv-key={directory / 'key'},ttl={TOKEN_LIFETIME_S}s",
        "--bcrypt-cost=4",
    )
    with Cluster(product, 1, options=Options(extra=flags), directory=directory) as cluster:
        cluster.members[0].start()
        yield cluster.endpoints[0]


def _post(endpoint, path, headers, **body):
    request = Request(f"http://{endpoint}/v3/auth/{path}", json.dumps(body).encode(), headers)
    with OPENER.open(request, timeout=TIMEOUT_S) as response:
        return json.load(response)


def _invalidate_tokens(endpoint, new_role):
    token = _post(endpoint, "authenticate", {}, name="root", password=PASSWORD)["token"]
    _post(endpoint, "role/add", {"Authorization": token}, name=new_role)


def _observe(connection, sql):
    with measuring() as cost:
        try:
            rows = connection.execute(sql, [bytes(LARGE_VALUE_BYTES)] * sql.count("?")).fetchall()
        except sqlite3.Error as error:
            return Observation(sql, type(error).__name__, message=str(error))
    return Observation(sql, result=rows, cost=cost)


def record_transaction(endpoint, database, transaction):
    """Run a transaction that is shorter than the lifetime of a token. Only the wall clock can expire one."""

    def connect():
        url = f"dqlite://{endpoint}/{database}?create=true"
        return closing(dqlite_py.connect(url, autocommit=True, user="root", password=PASSWORD))

    _invalidate_tokens(endpoint, database)  # the driver may have kept that of the previous input
    started_s = time.monotonic()
    with connect() as first:
        expired_s = time.monotonic() + TOKEN_LIFETIME_S
        first.executescript(SCHEMA)
    time.sleep(max(0, started_s + CONNECT_AFTER_S - time.monotonic()))
    with connect() as connection:
        transcript = [_observe(connection, sql) for sql in transaction.before]
        time.sleep(max(0, expired_s - time.monotonic()))
        return transcript + [_observe(connection, sql) for sql in transaction.after]
