"""The ``http-append`` workload: ``sql-append`` over plain HTTP."""

from __future__ import annotations

from typing import Any

from jepsen.workloads.http_database import HttpDatabase
from jepsen.workloads.sql_append import SqlAppends


class HttpAppends(SqlAppends):
    """Sends each transaction as one HTTP request, and reads at every consistency level."""

    name = "http-append"
    key_prefix = "h"
    keyed_share = 0.0

    def __init__(self, *scale: Any) -> None:
        super().__init__(*scale)
        self._database = self._http = HttpDatabase(self.name.replace("-", "_"))
        self._ways = {"request": self._in_one_request}
