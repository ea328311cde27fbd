"""Group commit: many requests in one SQLite transaction, each in its own savepoint."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol, TypeVar

import apsw

from dqlite_py.errors import (
    BatchTooLarge,
    DqliteError,
    Fatal,
    InvariantBroken,
    RequestRefused,
    RequestTooLarge,
    StatementFailed,
    TransactionEnded,
)
from dqlite_py.replica.sqlite import transaction_memory
from dqlite_py.replica.sqlite.connections import Refusal, translate_error
from dqlite_py.replica.sqlite.supervisor import (
    STATEMENT_SUPERVISOR,
    OutOfMemory,
    ThreadAbandoned,
    roll_back_transaction,
)
from dqlite_py.replica.sqlite.temporary_files import TemporaryFileFailed
from dqlite_py.replica.sqlite.writers import WriterConnections
from dqlite_py.vfs.wal import BUDGET_CHECK_INTERVAL_FRAMES, NO_LIMIT, VirtualWal
from dqlite_py.vfs.wal_index import WalIndex

T = TypeVar("T")
WriteJob = Callable[[apsw.Connection], Any]

_DEFERRED_KEYS = apsw.SQLITE_DBSTATUS_DEFERRED_FKS


class TransactionWriteBudget(Protocol):
    """A limit on how much a running transaction may write. It is called on the writer thread."""

    def begin(self) -> None:
        """Reset the budget because a transaction begins or is rerun."""

    def check_usage(self, written_bytes: int, size_bytes: int) -> RequestRefused | None:
        """Return the error that should abort the transaction, or None if it is within the budget.

        The transaction has written ``written_bytes`` of pages so far, and the database will have at
        least ``size_bytes``. The last call for a transaction comes just before its commit takes
        effect, and has exact values.
        """


class _TransactionEnded(Exception):
    """Signals that one request of a write batch rolled back the whole shared transaction.

    ``culprit`` is the position of that request in the batch.
    """

    def __init__(self, culprit: int, refusal: DqliteError) -> None:
        super().__init__(culprit)
        self.culprit = culprit
        self.refusal = refusal


class _SavepointsNeeded(Exception):
    """A job failed after it had changed rows, so the batch must be rerun with savepoints."""


class BatchRunner:
    """Runs write batches and interactive transactions on the writer connection.

    A batch never leaves a transaction open, even if it fails.
    """

    def __init__(
        self,
        writers: WriterConnections,
        wal: VirtualWal,
        index: WalIndex,
        path: str,
        max_memory_frames: int = NO_LIMIT,
        refuse: Refusal | None = None,
    ) -> None:
        """Create a runner for the current connection of ``writers``.

        A transaction keeps its first ``max_memory_frames`` WAL frames in memory, and the rest on
        disk. ``refuse`` is given for a user's database; see ``translate_error``.
        """
        self._writers = writers
        self._wal = wal
        self._index = index
        self._refuse = refuse
        self._translate = partial(translate_error, path=path, refuse=refuse)
        self.is_abandoned = False  # a statement of its current job was abandoned, and the database has a new runner
        self._max_memory_frames = max_memory_frames
        self.budget: TransactionWriteBudget | None = None
        self._refusal: RequestRefused | None = None  # the budget's error in this transaction

    def run(
        self,
        jobs: Sequence[WriteJob],
        mark: Callable[[], Any],
        restore: Callable[[Any], None],
        frames: int,
        max_frames: int,
        *,
        validates_before_writing: bool,
        too_large: type[RequestRefused] = RequestTooLarge,
        before_commit: WriteJob | None = None,
    ) -> list[Any]:
        """Run ``jobs`` in order in one transaction and commit. Return each job's result or error.

        A job is a function that performs one request's writes on the connection. A job that raises
        a DqliteError is rolled back alone, and the error is its result. ``mark`` saves the caller's
        own in-memory state, and ``restore`` returns to a saved state after a rollback. If a job
        ends the whole transaction (OR ROLLBACK, RAISE(ROLLBACK), an interrupt), the other jobs are
        rerun without it. Deferred foreign keys must hold at the end of each job, because a failure
        at COMMIT could not be attributed to one job.

        The WAL has ``frames`` frames at the start. The batch is too large if it adds more than
        ``max_frames`` frames or exceeds ``self.budget``. A single job then fails with
        ``too_large`` or the budget's error; with several jobs, this method raises BatchTooLarge.
        A job may raise that too, to have the batch run again.
        It also raises Fatal, StatementFailed if the transaction of a user's database has failed as a
        whole, or any other exception of a job. Everything is rolled back when this
        method raises.

        ``validates_before_writing`` promises that the jobs change only rows, only through this
        connection, and raise before their first change. They then run without savepoints. If one
        breaks the promise, all are rerun with savepoints.

        ``before_commit`` runs after the jobs, unless all have failed. Its errors count as errors of COMMIT.
        """
        refused: dict[int, DqliteError] = {}
        start = mark()
        attempt = self._attempt_without_savepoints if validates_before_writing else self._attempt_with_savepoints
        while True:
            self._set_limits(frames, max_frames)
            done = False
            try:
                results, has_effect = attempt(jobs, refused, start, mark, restore)
                if has_effect and before_commit is not None:
                    before_commit(self._writers.current)
                # Rolling back a savepoint leaves its pages dirty but unchanged, so do not commit only those.
                self._writers.current.execute("COMMIT" if has_effect else "ROLLBACK")
                done = True
            except _TransactionEnded as ended:
                refused[ended.culprit] = ended.refusal
            except _SavepointsNeeded:
                attempt = self._attempt_with_savepoints
            except apsw.FullError as error:
                refused[self._find_oversized(jobs, refused, error)] = self._refusal or too_large()
            except apsw.Error as error:
                raise self._transaction_control_error(error) from error
            finally:
                self._wal.frame_limit = NO_LIMIT
                if not (done or self.is_abandoned):
                    self._undo(frames)
                    restore(start)
                transaction_memory.release_wal_frame_memory(self._wal)
            if done:
                return results

    def _call(self, job: Callable[[apsw.Connection], T]) -> T:
        try:
            return job(self._writers.current)
        finally:
            if self.is_abandoned:  # whatever the job has raised while it unwound
                self._writers.current.close(True)
                raise ThreadAbandoned

    def _set_limits(self, frames: int, max_frames: int) -> None:
        """Set the limits on the WAL growth and the memory of the next transaction.

        The WAL currently has ``frames`` frames, and the transaction may add ``max_frames``.
        """
        wal = self._wal
        wal.frame_limit = frames + max_frames
        wal.memory_frame_limit = frames + self._max_memory_frames
        wal.is_over_limit, self._refusal = False, None
        wal.budget_check = None
        if self.budget is not None:
            self.budget.begin()
            wal.budget_check = partial(self._spend, self.budget, frames)

    def _spend(self, budget: TransactionWriteBudget, first: int, frame: int) -> None:
        """Abort the running transaction if it has written more pages than ``budget`` allows.

        ``first`` is the transaction's first WAL frame, and ``frame`` is the one just written. The
        frames are also counted against the process-wide memory limit for open transactions.
        """
        wal = self._wal
        # Frames can be limited in memory only if the WAL has overflow files.
        if not wal.commit_sizes[frame] and self._max_memory_frames != NO_LIMIT:
            transaction_memory.charge_wal_frame_memory(wal, first, frame + 1)
        recent = slice(max(first, frame + 1 - BUDGET_CHECK_INTERVAL_FRAMES), frame + 1)
        pages = wal.commit_sizes[frame] or max(wal.page_numbers[recent])
        refusal = budget.check_usage((frame + 1 - first) * wal.page_size, pages * wal.page_size)
        if refusal is not None:
            wal.is_over_limit, self._refusal = True, refusal
            raise apsw.FullError("transaction exceeds its budget")

    # --- interactive transactions -----------------------------------------------------------------
    def begin(self, frames: int, max_frames: int) -> None:
        """Begin an interactive transaction, which spans several calls."""
        self._set_limits(frames, max_frames)
        STATEMENT_SUPERVISOR.retry_on_oom(partial(self._writers.current.execute, "BEGIN"))

    def run_in_transaction(self, job: Callable[[apsw.Connection], T]) -> T:
        """Run ``job`` in the open interactive transaction, and return its result.

        Raises the job's own error, RequestTooLarge, TransactionEnded or a translated SQLite error.
        """
        try:
            return self._call(job)
        except (apsw.Error, DqliteError) as error:
            if self._wal.is_over_limit:
                self.rollback()
                raise self._refusal or RequestTooLarge() from error
            if isinstance(error, DqliteError):
                raise
            failure = self._translate(error)
            if isinstance(failure, OutOfMemory) or isinstance(error, TemporaryFileFailed):
                self.rollback()  # the job may have stopped halfway through updating its own state
                raise TransactionEnded from error
            raise failure from error

    def commit(self) -> None:
        """Commit the interactive transaction, or roll it back and raise.

        Raises RequestTooLarge, the budget's error, TransactionEnded, StatementFailed or Fatal.
        """
        done = False
        try:
            STATEMENT_SUPERVISOR.run_with_raised_heap_limit(partial(self._writers.current.execute, "COMMIT"))
            done = True
        except apsw.Error as error:
            if self._wal.is_over_limit:
                raise self._refusal or RequestTooLarge() from error
            if isinstance(error, apsw.NoMemError | TemporaryFileFailed):
                raise TransactionEnded from error
            raise self._transaction_control_error(error) from error
        finally:
            if done:
                self._wal.frame_limit = NO_LIMIT
                transaction_memory.release_wal_frame_memory(self._wal)
                self._writers.end_transaction(is_committed=True)
            else:
                self.rollback()

    def rollback(self) -> None:
        """Roll back the interactive transaction."""
        transaction_memory.release_wal_frame_memory(self._wal)
        self._wal.frame_limit = NO_LIMIT
        try:
            roll_back_transaction(self._writers.current)
        finally:
            self._writers.end_transaction(is_committed=False)

    # --- running a batch --------------------------------------------------------------------------
    def _attempt_with_savepoints(
        self,
        jobs: Sequence[WriteJob],
        refused: dict[int, DqliteError],
        before: Any,
        mark: Callable[[], Any],
        restore: Callable[[Any], None],
    ) -> tuple[list[Any], bool]:
        """Begin a transaction and run each job in a savepoint. Return their results, and whether any has succeeded.

        ``mark`` saves the caller's in-memory state, and ``restore`` reverts it when a job fails.
        ``before`` is the state that was saved at the start.
        """
        execute = self._writers.current.execute
        results: list[Any] = []
        has_effect = False
        execute("BEGIN")
        for number, job in enumerate(jobs):
            if number in refused:
                results.append(refused[number])
                continue
            if has_effect:
                before = mark()
            execute("SAVEPOINT request")
            result = self._run_job(number, job)
            if isinstance(result, DqliteError):
                execute("ROLLBACK TO request")
                restore(before)
            else:
                has_effect = True
            execute("RELEASE request")
            results.append(result)
        return results, has_effect

    def _attempt_without_savepoints(
        self,
        jobs: Sequence[WriteJob],
        refused: dict[int, DqliteError],
        before: Any,
        mark: Callable[[], Any],
        restore: Callable[[Any], None],
    ) -> tuple[list[Any], bool]:
        """Like ``_attempt_with_savepoints``, but without a savepoint for each job.

        Raises _SavepointsNeeded if a job fails in a way that would require rolling it back alone.
        """
        connection, total_changes = self._writers.current, self._writers.current.total_changes
        results: list[Any] = []
        has_effect = False
        connection.execute("BEGIN")
        for number, job in enumerate(jobs):
            if number in refused:
                results.append(refused[number])
                continue
            if has_effect:
                before = mark()
            changes = total_changes()
            try:
                results.append(job(connection))
                has_effect = True
            except Fatal:
                raise
            except DqliteError as error:
                if total_changes() != changes:
                    raise _SavepointsNeeded from error
                restore(before)
                results.append(error)
            except apsw.Error as error:
                if self._wal.is_over_limit or isinstance(error, apsw.NoMemError):
                    raise
                raise _SavepointsNeeded from error
            if self._wal.is_over_limit:
                raise apsw.FullError("transaction exceeds the entry limit")
        if not connection.in_transaction or connection.status(_DEFERRED_KEYS)[0]:
            raise _SavepointsNeeded
        return results, has_effect

    def _run_job(self, number: int, job: WriteJob) -> Any:
        """Return the job's result, or the DqliteError with which it failed."""
        connection = self._writers.current
        result: Any
        try:
            result = self._call(job)
        except (Fatal, BatchTooLarge):
            raise
        except DqliteError as error:
            result = error
        except apsw.Error as error:
            if self._wal.is_over_limit:
                raise
            result = self._translate(error)
            if isinstance(result, Fatal | OutOfMemory):
                raise result from error
        if self._wal.is_over_limit:
            raise apsw.FullError("transaction exceeds the entry limit")
        if not connection.in_transaction:
            if not isinstance(result, DqliteError):
                if self._refuse is None:
                    raise InvariantBroken(detail="a request committed the batch's transaction")
                result = self._refuse(apsw.SQLITE_ABORT, "SQLite has rolled back the request")
            raise _TransactionEnded(number, result)
        if connection.status(_DEFERRED_KEYS)[0] and not isinstance(result, DqliteError):
            return StatementFailed(detail="FOREIGN KEY constraint failed")
        return result

    def _find_oversized(self, jobs: Sequence[WriteJob], refused: dict[int, DqliteError], error: apsw.FullError) -> int:
        """Return the position of the job that has exceeded the limit. Raises BatchTooLarge if several ran."""
        if not (self._wal.is_over_limit or isinstance(error, TemporaryFileFailed)):
            raise self._translate(error) from error
        alive = [number for number in range(len(jobs)) if number not in refused]
        if len(alive) > 1:
            raise BatchTooLarge from error
        return alive[0]

    def _transaction_control_error(self, error: apsw.Error) -> DqliteError:
        """Translate an error of BEGIN, SAVEPOINT, RELEASE or COMMIT.

        In a user's database, these run the code of virtual tables and check constraints, so a request
        can make them fail. In the server's own database, only a lack of memory is not fatal.
        """
        failure = self._translate(error)
        if self._refuse is None and isinstance(failure, RequestRefused) and not isinstance(failure, OutOfMemory):
            return InvariantBroken(detail=f"transaction control failed: {error}")
        return failure

    def _undo(self, frames: int) -> None:
        """Roll back the transaction, and truncate the WAL to its earlier ``frames`` frames."""
        roll_back_transaction(self._writers.current)
        if self._index.max_frame != frames:
            raise InvariantBroken(detail="a rolled-back transaction left frames in the WAL")
        self._wal.truncate_frames(frames)
