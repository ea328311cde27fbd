"""VACUUM on a nearly full disk, as many small transactions instead of one that does not fit.

When SQLite shrinks a file, it marks every removed page as dirty. Dirty pages that overflow the page
cache before the commit are written to the log, so one large VACUUM needs about twice the space that
it frees. A small step fits into the cache, and logs only the pages that it moves. VACUUM changes no
row, so it need not be atomic.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_FULL, StatementError
from dqlite_py.sql.engine.authorizer import rewrite_for_replication
from dqlite_py.sql.service.machine import SqlCommand, SqlOutcome

SubmitCommand = Callable[[SqlCommand], Awaitable[SqlOutcome]]
_MAX_STEP_PAGES: Final = 512  # half of the writer's page cache


def is_vacuum(request: pb.ExecuteRequest) -> bool:
    """Return whether a request is a VACUUM and nothing else."""
    statements = request.statements
    return len(statements) == 1 and rewrite_for_replication(statements[0].sql) == "PRAGMA incremental_vacuum"


async def vacuum_in_steps(submit: SubmitCommand, command: SqlCommand) -> SqlOutcome:
    """Run a VACUUM on a nearly full disk, by first removing the free pages in small transactions.

    The VACUUM ``command`` itself runs last, and then has little left to do. ``submit`` is the
    function that runs and commits each transaction. Its exceptions propagate.
    """
    step_pages = _MAX_STEP_PAGES
    left_pages = await _step(submit, command)
    while left_pages > 0:
        try:
            # Pages that other writers free meanwhile are left to the final VACUUM.
            left_pages = min(left_pages - step_pages, await _step(submit, command, step_pages))
        except StatementError as error:
            if error.code != SQLITE_FULL or step_pages == 1:
                raise
            step_pages //= 2
    return await submit(command)


async def _step(submit: SubmitCommand, command: SqlCommand, pages: int = 0) -> int:
    """Remove up to ``pages`` free pages from the database; return how many free pages remain."""
    request = pb.ExecuteRequest(database=command.request.database)
    if pages:
        request.statements.add(sql=f"PRAGMA incremental_vacuum({pages})")
    request.statements.add(sql="PRAGMA freelist_count")
    outcome = await submit(replace(command, request=request, may_read=True, memory=None))
    free_pages: int = outcome.response.results[-1].rows[0].values[0].integer
    return free_pages
