"""The ``hrana-bank`` workload: ``sql-bank`` through libSQL's protocol."""

from __future__ import annotations

from typing import Any

from harness.etcd_client import EtcdClient
from jepsen.nodes.process import NodeProcess
from jepsen.workloads.hrana_database import HranaDatabase
from jepsen.workloads.session import Reply, Session
from jepsen.workloads.sql import Run
from jepsen.workloads.sql_bank import ACCOUNTS, READ, SqlBank


class HranaBank(SqlBank):
    """Transfers money in batches and in interactive transactions."""

    name = "hrana-bank"
    keyed_share = 0.0

    def __init__(self, *scale: Any) -> None:
        super().__init__(*scale)
        self._database = self._hrana = HranaDatabase("bank_of_hrana")
        self._ways = {"batch": self._in_one_request, "interactive": self._interactively}

    def _read(self, session: Session, consistency: str, node: NodeProcess | None = None) -> bool:
        """Read in one query, or in a read-only transaction instead of at a weaker level, which Hrana lacks."""
        if consistency == "linearizable":
            return super()._read(session, consistency, node)

        def read_halves(run: Run) -> dict[str, int]:
            rows = [*run(f"{READ} WHERE id < ?", ACCOUNTS // 2), *run(f"{READ} WHERE id >= ?", ACCOUNTS // 2)]
            return {str(account): balance for account, balance in rows}

        def call(client: EtcdClient) -> Reply:
            return Reply(self._hrana.transact_from("BEGIN TRANSACTION READONLY", session, client, read_halves))

        return session.perform("read", call, extra={"way": "interactive"}, reads_only=True, node=node) is not None
