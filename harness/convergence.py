"""Checks that a member or read replica of an aged cluster catches up, and then has the same data as a voter."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any

from dqlite_py.pb import sql_pb2 as sql
from harness import aging
from harness.etcd_client import EtcdClient, RpcFailed
from harness.processes import ServerProcess, eventually

POLL_S = 0.25
TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB '_dqlite*'"
BULK_SUMMARY = f"SELECT count(*), sum(id), sum(payload = {aging.PAYLOAD}) FROM bulk"


def differences(member: ServerProcess, voter: ServerProcess, timeout_s: float) -> list[str]:
    """Return the names of the tables, and ``keys``, for which ``member`` serves other data than ``voter``.

    A comparison is repeated only if a read fails or the voter's data changes meanwhile, so a member
    cannot hide a wrong response by repairing itself later. Raises WaitTimeout if ``member`` does not
    catch up.
    """

    def compare() -> tuple[list[str]] | None:
        # This read is cheap, and fails until the member has caught up.
        _databases(member.client)
        rows(member.client, aging.DATABASE, TABLES)
        revision = voter.client.revision()
        expected, found = _digests(voter.client, revision), _digests(member.client, revision)
        if found != expected and _digests(voter.client, revision) != expected:
            return None
        return (sorted(name for name in expected | found if expected.get(name) != found.get(name)),)

    compared = eventually(compare, f"{member.name} catches up", timeout_s, POLL_S)
    assert compared is not None
    return compared[0]


def rows(client: EtcdClient, database: str, query: str) -> list[Any]:
    """Return the row messages of a linearizable query. Raises RpcFailed, also for an SQL error."""
    chunks = client.query(sql.QueryRequest(database=database, statement=sql.Statement(sql=query)))
    for chunk in chunks:
        if chunk.HasField("error"):
            raise RpcFailed(chunk.error.name, chunk.error.message)
    return [row for chunk in chunks for row in chunk.rows]


def _databases(client: EtcdClient) -> list[str]:
    return [each.name for each in client.call(sql.ListDatabasesRequest()).databases]


def _digests(client: EtcdClient, revision: int) -> dict[str, bytes]:
    """Return a digest of each SQL table, and of etcd's keys at ``revision``."""
    digests = {}
    for database in _databases(client):
        for table in ("sqlite_schema", *(row.values[0].text for row in rows(client, database, TABLES))):
            query = BULK_SUMMARY if (database, table) == (aging.DATABASE, "bulk") else f'SELECT * FROM "{table}"'
            digests[f"{database}.{table}"] = _digest(rows(client, database, query))
    # A read replica serves only serializable ranges.
    digests["keys"] = _digest(client.range(b"\0", b"\0", revision=revision, serializable=True).kvs)
    return digests


def _digest(messages: Iterable[Any]) -> bytes:
    return hashlib.sha256(b"".join(each.SerializeToString() for each in messages)).digest()
