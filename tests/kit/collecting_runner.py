"""A StatementRunner for tests that want a statement's rows as a list."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from sys import getsizeof
from typing import Any

from dqlite_py.sql.engine.statements import ExecutionResult, Parameters, Row, RowConsumer, StatementRunner


@dataclass(slots=True)
class CollectedResult(ExecutionResult):
    """The result of a statement, with its rows."""

    rows: list[Row] = field(default_factory=list)


class CollectingRunner(StatementRunner):
    """Collects up to ``max_result_bytes`` of rows from the statements that are given no consumer."""

    def __init__(self, connection: object, *, max_result_bytes: int = 1 << 30, **options: Any) -> None:
        super().__init__(connection, **options)
        self._remaining_bytes = max_result_bytes

    def run(self, sql: str, runs: Sequence[Parameters] = (), consume: RowConsumer | None = None) -> CollectedResult:
        """Run one statement. The result has rows only without ``consume``."""
        collected: list[Row] = []

        def collect(_columns: object, rows: Iterable[Row]) -> None:
            for row in rows:
                self._remaining_bytes -= sum(map(getsizeof, row))
                if self._remaining_bytes < 0:
                    raise self.result_too_large_error()
                collected.append(row)

        return CollectedResult(rows=collected, **asdict(super().run(sql, runs, consume or collect)))
