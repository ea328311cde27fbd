"""The ``hrana-append`` workload: ``sql-append`` through libSQL's protocol."""

from __future__ import annotations

from typing import Any

from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient
from jepsen.workloads.hrana_database import HranaDatabase
from jepsen.workloads.session import Reply, Session
from jepsen.workloads.sql_append import Micro, SqlAppends


class HranaAppends(SqlAppends):
    """Sends each transaction as a batch, or statement by statement to random members."""

    name = "hrana-append"
    keyed_share = 0.0

    def __init__(self, *scale: Any) -> None:
        super().__init__(*scale)
        self._database = HranaDatabase("lists_of_hrana")
        self._ways = {"batch": self._in_one_request, "interactive": self._interactively}

    def _read(self, session: Session, micro: Micro, consistency: sql.Consistency) -> bool:
        """Read in one query, or in a transaction instead of at a weaker level, which Hrana lacks."""
        if consistency == sql.LINEARIZABLE:
            return super()._read(session, micro, consistency)

        def call(client: EtcdClient) -> Reply:
            return Reply(self._interactively(session, client, micro, ""))

        return session.perform("txn", call, value=micro, extra={"way": "interactive"}, reads_only=True) is not None
