"""VACUUM on a full disk: many small transactions in place of one that does not fit.

SQLite dirties every page that it cuts off. Those that leave its cache before the commit are logged,
so one VACUUM needs about twice the space that it frees. A step that fits the cache logs only the
pages that it moves. VACUUM changes no row, so it need not be atomic.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.machine import Asked, Outcome
from dqlite_py.sqlite.guard import as_meant_here
from dqlite_py.sqlite.statements import FULL, StatementError

Submit = Callable[[Asked], Awaitable[Outcome]]
_STEP_PAGES_MAX: Final = 512  # half of the writer's page cache


def is_vacuum(request: pb.ExecuteRequest) -> bool:
    """Return whether a request is a VACUUM and nothing else."""
    statements = request.statements
    return len(statements) == 1 and as_meant_here(statements[0].sql) == "PRAGMA incremental_vacuum"


async def vacuum_in_steps(submit: Submit, asked: Asked) -> Outcome:
    """Free pages in small transactions, then run the VACUUM ``command``, which has little left to
    do.

    Exceptions of ``submit`` propagate.
    """
    step_pages = _STEP_PAGES_MAX
    left_pages = await _step(submit, asked)
    while left_pages > 0:
        try:
            # Pages that other writers free meanwhile are left to the final VACUUM.
            left_pages = min(left_pages - step_pages, await _step(submit, asked, step_pages))
        except StatementError as error:
            if error.code != FULL or step_pages == 1:
                raise
            step_pages //= 2
    return await submit(asked)


async def _step(submit: Submit, asked: Asked, pages: int = 0) -> int:
    """Remove up to ``pages`` free pages from the database; return how many free pages remain."""
    request = pb.ExecuteRequest(database=asked.request.database)
    if pages:
        request.statements.add(sql=f"PRAGMA incremental_vacuum({pages})")
    request.statements.add(sql="PRAGMA freelist_count")
    outcome = await submit(replace(asked, request=request, may_read=True, memory=None))
    free_pages: int = outcome.response.results[-1].rows[0].values[0].integer
    return free_pages
