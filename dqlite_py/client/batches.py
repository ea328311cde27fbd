"""One call of ``executemany``, whose iterator may use the same connection.

Parameter sets are collected and sent together. If the iterator uses the connection, the sets that it
has yielded run first, so it sees their effects as in ``sqlite3``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, MappingView, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from dqlite_py.lib.sqltext import Analysis
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.session import Session
from dqlite_py.sql.session.statements import ChunkEncoder

# The batches whose iterators the current thread or task is running, outermost first.
ITERATING: Final[ContextVar[tuple[Batch, ...]]] = ContextVar("iterating", default=())


def is_plain_container(runs: object) -> bool:
    """Return whether ``runs`` can be iterated repeatedly, and without a trace that the program could see."""
    return type(runs) in (list, tuple, deque, set, frozenset) or isinstance(runs, MappingView)


class Batch:
    """The parameter sets of one ``executemany`` that have not run yet, and the result of the others.

    ``run`` executes chunks of sets, and ``begins`` says whether it begins a transaction. If ``is_atomic``,
    no transaction is open, and either all sets are committed or none.
    ``owns_transaction`` says that the batch has begun a transaction for that purpose.
    """

    def __init__(
        self,
        session: Session,
        analysis: Analysis,
        run: Callable[[Sequence[sql_pb2.Statement]], Awaitable[ResultSet]],
        *,
        begins: bool,
        is_atomic: bool = False,
    ) -> None:
        self.session, self.owns_transaction = session, False
        self.pending = ChunkEncoder(analysis)
        self._run, self._begins, self._is_atomic = run, begins, is_atomic
        self._results: list[ResultSet] = []
        self._failure: BaseException | None = None  # the iterator may have caught it
        self.has_ended = False  # a task that the iterator has started may outlive the batch
        self._hold = ResultSet(rows=[()])  # a result that stays unfinished until the batch ends
        self.hold_unfinished_queries()

    def hold_unfinished_queries(self) -> None:
        """Let all sets depend on the queries that are unfinished now.

        The iterator is read ahead, which finishes a query that would still be running in ``sqlite3``.
        """
        if (reads := self.session.unfinished_reads()) is not None:
            self.session.queries.remember(self._hold, reads)

    @property
    def affects_transaction(self) -> bool:
        """Whether a transaction must not be committed if the batch stops now."""
        return self.owns_transaction or (self.pending.has_sets and not (self.has_ended or self._is_atomic))

    @contextmanager
    def iterating(self) -> Iterator[None]:
        """Mark the code in the block, and the tasks that it starts, as the iterator of this batch."""
        # A signal before the ``try`` leaves a batch in the variable, so ended ones are dropped here.
        token = ITERATING.set((*[outer for outer in ITERATING.get() if not outer.has_ended], self))
        try:
            yield
        finally:
            ITERATING.reset(token)

    async def flush(self, *, controls_transaction: bool = False) -> None:
        """Run the pending sets, because the iterator is about to use the connection."""
        if self.has_ended:
            return
        if controls_transaction and self._is_atomic:
            raise exceptions.ProgrammingError(
                "the iterator of executemany() cannot begin or end a transaction in autocommit mode, "
                "because all parameter sets are committed together: execute BEGIN first"
            )
        await self._run_pending(is_last=False)

    async def _run_pending(self, *, is_last: bool) -> None:
        if self._failure is not None:
            raise self._failure
        try:
            chunks = self.pending.take()
            if self.owns_transaction and not self.session.in_transaction:
                raise exceptions.transaction_lost_error("a statement in the iterator of executemany() rolled it back")
            if chunks and self._is_atomic and not (is_last or self.owns_transaction):
                self.owns_transaction = True
                await self.session.begin(takes_write_lock=True)
            if chunks or not self._results:
                self._results.append(await self._run(chunks))
        except BaseException as error:
            self._failure = error
            if not (isinstance(error, exceptions.Error) or self._is_atomic):
                self._lose_sets()  # an interruption may have come before they were sent
            raise

    async def finish(self) -> ResultSet:
        """Run the remaining sets after the iterator has ended, and return the result of all."""
        try:
            await self._run_pending(is_last=True)
            if self.owns_transaction:
                await self.session.commit()
        finally:
            await self._end()
        rows = [row for result in self._results for row in await result.fetch()]
        total = ResultSet.from_local_rows(self._results[-1].description or (), rows)
        total.rowcount = max(-1, sum(result.rowcount for result in self._results))
        return total

    async def fail(self, error: BaseException, *, is_between_sets: bool) -> None:
        """End the batch after an error of its iterator or of a parameter, or after an interruption.

        As in ``sqlite3``, the earlier sets take effect, unless the batch is atomic. If an interruption
        prevents that, because it has left a set half encoded or because they fail, the transaction is lost.
        """
        try:
            if self._is_atomic:
                return
            if isinstance(error, Exception) and (is_between_sets or self.pending.has_refused_set):
                await self._run_pending(is_last=True)
            elif not is_between_sets:
                self._lose_sets()
            else:
                try:
                    await self._run_pending(is_last=True)
                except exceptions.Error:  # the caller raises the interruption, which an error must not replace
                    self._lose_sets()
        finally:
            await self._end()

    def _lose_sets(self) -> None:
        """Keep the program from committing its transaction without the pending sets."""
        if self._begins:
            self.session.lose_transaction()
        else:
            self.session.abort()

    async def _end(self) -> None:
        must_roll_back = self.owns_transaction and not self.session.closed
        self.has_ended, self.owns_transaction, self._failure = True, False, None
        self._hold.close()
        if must_roll_back:
            await self.session.rollback()

    def abandon(self) -> None:
        """End the batch without waiting. A transaction that it still owns, or that lacks its sets, is then lost."""
        if self.affects_transaction:
            self.session.abort()
        self.has_ended, self.owns_transaction = True, False
        self._hold.close()
