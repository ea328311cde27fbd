"""The ``http-bank`` workload: ``sql-bank`` over plain HTTP, with one request per transfer."""

from __future__ import annotations

from typing import Any

from jepsen.workloads.http_database import HttpDatabase
from jepsen.workloads.sql_bank import SqlBank


class HttpBank(SqlBank):
    """Transfers money between accounts over HTTP."""

    name = "http-bank"
    keyed_share = 0.0

    def __init__(self, *scale: Any) -> None:
        super().__init__(*scale)
        self._database = HttpDatabase("bank_of_http")
        self._ways = {"request": self._in_one_request}
