"""Group commit: many requests in one SQLite transaction, a savepoint each."""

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
from dqlite_py.sqlite import uncommitted
from dqlite_py.sqlite.connections import translate
from dqlite_py.sqlite.supervisor import SUPERVISOR, OutOfMemory, roll_back
from dqlite_py.sqlite.temporary_files import TemporaryFileFailed
from dqlite_py.vfs.wal import CHECKED_FRAMES, NO_LIMIT, VirtualWal, WalIndex

T = TypeVar("T")
Job = Callable[[apsw.Connection], Any]

_DEFERRED_KEYS = apsw.SQLITE_DBSTATUS_DEFERRED_FKS


class Budget(Protocol):
    """Decides, on the writer's thread, how much a transaction may write while it runs."""

    def begin(self) -> None:
        """A transaction begins, or runs again from its start."""

    def spend(self, written_bytes: int, size_bytes: int) -> RequestRefused | None:
        """Return the error that ends the transaction, or None if it may go on.

        It has written ``written_bytes`` of pages, and the database has at least ``size_bytes``
        with them. The last call comes before the commit takes effect, and is exact.
        """


class _TransactionEnded(Exception):
    """Job ``culprit`` ended the whole transaction, not only its savepoint."""

    def __init__(self, culprit: int, refusal: DqliteError) -> None:
        super().__init__(culprit)
        self.culprit = culprit
        self.refusal = refusal


class _ChangedFirst(Exception):
    """A job failed after it had changed something: it needs a savepoint after all."""


class BatchRunner:
    """Runs batches on the writer's connection; leaves no transaction open, whatever happens."""

    def __init__(
        self,
        connection: apsw.Connection,
        wal: VirtualWal,
        index: WalIndex,
        path: str,
        kept_frames: int = NO_LIMIT,
    ) -> None:
        """Memory takes the first ``kept_frames`` of a transaction."""
        self._connection = connection
        self._wal = wal
        self._index = index
        self._path = path
        self._kept_frames = kept_frames
        self.budget: Budget | None = None
        self._refusal: RequestRefused | None = None  # of the budget, in this transaction

    def run(
        self,
        jobs: Sequence[Job],
        mark: Callable[[], Any],
        restore: Callable[[Any], None],
        frames: int,
        max_frames: int,
        *,
        refuses_first: bool,
    ) -> list[Any]:
        """Execute and commit ``jobs`` in order; return their results, or the error of each.

        A job that raises is undone alone and its error (a DqliteError) is its result; counters of
        the caller go back with ``restore(mark())``. A job that ends the transaction (OR ROLLBACK,
        RAISE(ROLLBACK), an interruption) costs a rerun of all others without it. Deferred foreign
        keys must hold at the end of each job, because a failure at COMMIT has no single culprit.
        Raises BatchTooLarge, or Fatal, or whatever else a job raised, with everything undone;
        more than ``max_frames`` frames on top of the WAL's ``frames`` make a single job
        RequestTooLarge and several jobs BatchTooLarge. A refusal of the ``budget`` acts likewise.

        ``refuses_first`` says that jobs change rows alone, through this connection's statements,
        and raise before they change one. They run without savepoints; one that breaks the rule
        costs a rerun of all with them.
        """
        refused: dict[int, DqliteError] = {}
        start = mark()
        attempt = self._attempt_bare if refuses_first else self._attempt
        while True:
            self._limit(frames, max_frames)
            done = False
            try:
                results = attempt(jobs, refused, start, mark, restore)
                done = True
            except _TransactionEnded as ended:
                refused[ended.culprit] = ended.refusal
            except _ChangedFirst:
                attempt = self._attempt
            except apsw.FullError as error:
                self._name_the_large_one(jobs, refused, error)
            except apsw.Error as error:
                raise self._as_fatal(error) from error
            finally:
                self._wal.frame_limit = NO_LIMIT
                if not done:
                    self._undo(frames)
                    restore(start)
                uncommitted.forget(self._wal)
            if done:
                return results

    def _limit(self, frames: int, max_frames: int) -> None:
        """A transaction begins on top of ``frames``; say how much it may write, and where to."""
        wal = self._wal
        wal.frame_limit = frames + max_frames
        wal.memory_limit = frames + self._kept_frames
        wal.limit_hit, self._refusal = False, None
        wal.check_frame = None
        if self.budget is not None:
            self.budget.begin()
            wal.check_frame = partial(self._spend, self.budget, frames)

    def _spend(self, budget: Budget, first: int, frame: int) -> None:
        """End the transaction that began at frame ``first`` if its budget refuses ``frame``."""
        wal = self._wal
        if not wal.commit_sizes[frame] and self._kept_frames != NO_LIMIT:  # it has an overflow
            uncommitted.count(wal, first, frame + 1)
        recent = slice(max(first, frame + 1 - CHECKED_FRAMES), frame + 1)
        pages = wal.commit_sizes[frame] or max(wal.numbers[recent])
        refusal = budget.spend((frame + 1 - first) * wal.page_size, pages * wal.page_size)
        if refusal is not None:
            wal.limit_hit, self._refusal = True, refusal
            raise apsw.FullError("transaction exceeds its budget")

    # --- a transaction over several calls ---------------------------------------------------------
    def begin(self, frames: int, max_frames: int) -> None:
        """Begin a transaction that other calls go on with."""
        self._limit(frames, max_frames)
        SUPERVISOR.retrying(partial(self._connection.execute, "BEGIN"))

    def within(self, job: Callable[[apsw.Connection], T]) -> T:
        """Run a job in it; raises what the job does, RequestTooLarge, or ``translate``'s error."""
        try:
            return job(self._connection)
        except (apsw.Error, DqliteError) as error:
            if self._wal.limit_hit:
                self.undo()
                raise self._refusal or RequestTooLarge() from error
            if isinstance(error, DqliteError):
                raise
            failure = translate(error, self._path)
            if isinstance(failure, OutOfMemory) or isinstance(error, TemporaryFileFailed):
                self.undo()  # the job may have stopped halfway through its own bookkeeping
                raise TransactionEnded from error
            raise failure from error

    def commit(self) -> None:
        """End it; raises RequestTooLarge or Fatal with everything undone."""
        done = False
        try:
            SUPERVISOR.with_reserve(partial(self._connection.execute, "COMMIT"))
            done = True
        except apsw.Error as error:
            if self._wal.limit_hit:
                raise self._refusal or RequestTooLarge() from error
            if isinstance(error, apsw.NoMemError | TemporaryFileFailed):
                raise TransactionEnded from error
            raise self._as_fatal(error) from error
        finally:
            if done:
                self._wal.frame_limit = NO_LIMIT
                uncommitted.forget(self._wal)
            else:
                self.undo()

    def undo(self) -> None:
        """Take all of it back."""
        uncommitted.forget(self._wal)
        self._wal.frame_limit = NO_LIMIT
        roll_back(self._connection)

    # --- attempts at a batch ----------------------------------------------------------------------
    def _attempt(
        self,
        jobs: Sequence[Job],
        refused: dict[int, DqliteError],
        before: Any,
        mark: Callable[[], Any],
        restore: Callable[[Any], None],
    ) -> list[Any]:
        """Run each job in a savepoint; ``before`` is what ``mark`` returns at the start."""
        execute = self._connection.execute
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
        # Undoing a savepoint leaves its pages dirty, though unchanged: nothing of them is needed.
        execute("COMMIT" if has_effect else "ROLLBACK")
        return results

    def _attempt_bare(
        self,
        jobs: Sequence[Job],
        refused: dict[int, DqliteError],
        before: Any,
        mark: Callable[[], Any],
        restore: Callable[[Any], None],
    ) -> list[Any]:
        """Like ``_attempt`` without savepoints; raises _ChangedFirst if one is needed."""
        connection, total_changes = self._connection, self._connection.total_changes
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
                    raise _ChangedFirst from error
                restore(before)
                results.append(error)
            except apsw.Error as error:
                if self._wal.limit_hit or isinstance(error, apsw.NoMemError):
                    raise
                raise _ChangedFirst from error
            if self._wal.limit_hit:
                raise apsw.FullError("transaction exceeds the entry limit")
        if not connection.in_transaction or connection.status(_DEFERRED_KEYS)[0]:
            raise _ChangedFirst
        connection.execute("COMMIT" if has_effect else "ROLLBACK")
        return results

    def _run_job(self, number: int, job: Job) -> Any:
        """Return the job's result, or the DqliteError that it ended with."""
        connection = self._connection
        result: Any
        try:
            result = job(connection)
        except Fatal:
            raise
        except DqliteError as error:
            result = error
        except apsw.Error as error:
            if self._wal.limit_hit:
                raise
            result = translate(error, self._path)
            if isinstance(result, Fatal | OutOfMemory):
                raise result from error
        if self._wal.limit_hit:
            raise apsw.FullError("transaction exceeds the entry limit")
        if not connection.in_transaction:
            if not isinstance(result, DqliteError):
                raise InvariantBroken(detail="a request committed by itself")
            raise _TransactionEnded(number, result)
        if connection.status(_DEFERRED_KEYS)[0] and not isinstance(result, DqliteError):
            return StatementFailed(detail="FOREIGN KEY constraint failed")
        return result

    def _name_the_large_one(
        self, jobs: Sequence[Job], refused: dict[int, DqliteError], error: apsw.FullError
    ) -> None:
        if not (self._wal.limit_hit or isinstance(error, TemporaryFileFailed)):
            raise translate(error, self._path) from error
        alive = [number for number in range(len(jobs)) if number not in refused]
        if len(alive) > 1:
            raise BatchTooLarge from error
        refused[alive[0]] = self._refusal or RequestTooLarge()

    def _as_fatal(self, error: apsw.Error) -> DqliteError:
        """Name an error of BEGIN, SAVEPOINT, RELEASE or COMMIT; no request explains it."""
        failure = translate(error, self._path)
        if isinstance(failure, RequestRefused) and not isinstance(failure, OutOfMemory):
            return InvariantBroken(detail=f"transaction control failed: {error}")
        return failure

    def _undo(self, frames: int) -> None:
        """Roll back to the ``frames`` that were there before."""
        roll_back(self._connection)
        if self._index.max_frame != frames:
            raise InvariantBroken(detail="a transaction that was rolled back left frames")
        self._wal.drop_from(frames)
