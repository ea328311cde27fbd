"""Tracking of whether a transaction only deletes data, so that deletions are still allowed when the
disk is full or the quota is exceeded.
"""

from __future__ import annotations

from typing import Final

from dqlite_py.lib.sqltext import analyze
from dqlite_py.lib.sqltext.lexer import any_case
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.sqlite.writers import schema_source
from dqlite_py.sql.engine import change_log
from dqlite_py.sql.engine.authorizer import special_schema_hash
from dqlite_py.sql.engine.statements import StatementRunner
from dqlite_py.sql.service import idempotency

# An upper bound for what one transaction adds to the idempotency records.
_RECORDS_BYTES: Final = 4 << 20
_MIN_DELETION_GROWTH_BYTES: Final = 1 << 20
_ADD_NOTHING: Final = frozenset(("DROP", "VACUUM", "SAVEPOINT", "RELEASE", "ROLLBACK"))
_HAS_DELETE_TRIGGER: Final = f"""SELECT EXISTS(SELECT 1 FROM {{}}
    WHERE type = 'trigger' AND sql GLOB '{any_case("*delete*")}')"""  # noqa: S608


class SqlWriteIntent:
    """A record of whether the current transaction may add data to its database, or only deletes.

    The replica consults it (as a ``WriteIntent``) to allow deletions on a full disk. Writer thread
    only.
    """

    def __init__(self, quota_bytes: int) -> None:
        self.set_quota(quota_bytes)
        # These describe one request of a batch:
        self._has_other_writes = False  # than deletions
        self._grown_by_deletions_bytes: int | None = None  # without the current series; None before the first
        self._series_start_bytes: int | None = None  # the size before the current series of deletions
        self._deletion_growth_bytes = 0  # what the deletions of this transaction may add
        self.is_subject_to_budget = True
        self._has_added = False  # an earlier statement of the transaction may have added data
        self._may_add = False  # the latest statement may add data
        self._statements: StatementRunner | None = None
        self._stored_bytes = 0  # size of the idempotency records when the transaction began
        self._page_bytes = 0  # read on first use; it never changes
        self._schema: int | None = None  # the token of the schema for which the next attribute holds
        self._has_delete_trigger = False

    def set_quota(self, quota_bytes: int) -> None:
        """Apply a new quota, also to the open transaction; 0 means none. Any thread may call this."""
        self.quota_bytes = quota_bytes
        self._deletion_limit_bytes = 0  # set by the next DELETE

    def reset(self) -> None:
        """Forget the previous transaction."""
        self.is_subject_to_budget = True
        self._has_added = self._may_add = self._has_other_writes = False
        self._grown_by_deletions_bytes = self._series_start_bytes = None
        self._statements, self._deletion_growth_bytes = None, 0

    @property
    def deletion_limit_bytes(self) -> int:
        """The size up to which the deletions of the current request may enlarge the database; 0 if it has none.

        A full-text index records deletions in new pages, and a trigger can write anything. The limit is twice
        the quota, or twice the size that the first DELETE found, so further deletions do not raise it.
        """
        return 0 if self._grown_by_deletions_bytes is None else self._deletion_limit_bytes

    def charged_bytes(self, session: SqlConnection, growth_bytes: int) -> int:
        """Return how much of a finished request's growth, which excludes the change log, is not due to deletions."""
        if not self._has_other_writes:
            return 0
        if self._series_start_bytes is not None:
            self._end_series(session, self._series_start_bytes)
        return growth_bytes - max(0, self._grown_by_deletions_bytes or 0)

    @property
    def only_deletes(self) -> bool:
        """Whether no statement so far can have inserted or updated rows."""
        return not (self._has_added or self._may_add)

    @property
    def quota_exempt_bytes(self) -> int:
        """An upper bound for the bytes in the database file that are exempt from its size quota.

        These are the idempotency records, the allowance for deletions, and the rows that this transaction
        adds to the change log (the table behind change feeds).
        """
        records_bytes = self._stored_bytes + _RECORDS_BYTES + self._deletion_growth_bytes
        if self._statements is None or not self._statements.logs_changes:
            return records_bytes
        return records_bytes + self._statements.change_log_growth_bytes + change_log.MAX_STATEMENT_CHANGE_BYTES

    def begin_request(self, session: SqlConnection) -> int:
        """Begin the next request of a batch. Return the size of the database if it has a quota, or else 0."""
        self._has_other_writes = False
        self._grown_by_deletions_bytes = self._series_start_bytes = None
        return self.quota_bytes and self.database_size_bytes(session)

    def database_size_bytes(self, session: SqlConnection) -> int:
        """Return the size of the database as the transaction sees it, free pages included."""
        if not self._page_bytes:
            ((self._page_bytes,),) = session.execute("PRAGMA page_size")
        ((page_count,),) = session.execute("PRAGMA page_count")
        return int(page_count * self._page_bytes)

    def before_statement(self, session: SqlConnection, statements: StatementRunner, sql: str) -> None:
        """Record whether the statement that is about to run may add data to the database.

        An empty ``sql`` stands for a write that is not a statement, such as a blob write. A DELETE
        counts as adding data if the schema has a DELETE trigger, because the trigger can write
        anything.
        """
        self._has_added |= self._may_add
        if self.quota_bytes and self._statements is None:
            self._stored_bytes = idempotency.idempotency_table_bytes(session)
        self._statements = statements
        analysis = analyze(sql)
        frees_pages = analysis.pragma is not None and analysis.pragma.name == "incremental_vacuum"
        self._may_add = not (frees_pages or analysis.first_word in _ADD_NOTHING or analysis.verb == "SELECT")
        if self.quota_bytes and analysis.verb in {"DELETE", "DROP"}:
            self._allow_deletion_growth(session)
            self._begin_series(session)
        elif analysis.first_word == "ROLLBACK" and self._grown_by_deletions_bytes is not None:
            self._begin_series(session)  # it may undo their growth, which other statements must not inherit
        elif self._may_add:
            self._has_other_writes = True
            if self._series_start_bytes is not None:
                self._end_series(session, self._series_start_bytes)
        if analysis.first_word == "DELETE" and not self._has_added:
            self._may_add = self._schema_has_delete_trigger(session)

    def _begin_series(self, session: SqlConnection) -> None:
        if self._series_start_bytes is None:
            self._series_start_bytes = self._size_without_feed_bytes(session)
            self._grown_by_deletions_bytes = self._grown_by_deletions_bytes or 0

    def _end_series(self, session: SqlConnection, start_bytes: int) -> None:
        grown_bytes = self._size_without_feed_bytes(session) - start_bytes
        self._grown_by_deletions_bytes = (self._grown_by_deletions_bytes or 0) + grown_bytes
        self._series_start_bytes = None

    def _size_without_feed_bytes(self, session: SqlConnection) -> int:
        """Return the size after all writes so far, less the change log's growth. Only differences are meaningful."""
        assert self._statements is not None
        if self._has_other_writes:
            self._statements.store_buffered_writes()
        return self.database_size_bytes(session) - self._statements.total_change_log_growth_bytes

    def _allow_deletion_growth(self, session: SqlConnection) -> None:
        if not self._deletion_limit_bytes:
            size_bytes = max(self.quota_bytes, self.database_size_bytes(session))
            self._deletion_limit_bytes = size_bytes + max(size_bytes, _MIN_DELETION_GROWTH_BYTES)
        self._deletion_growth_bytes = self._deletion_limit_bytes // 2

    def after_statement(self, *, writes: bool) -> None:
        """Record that the statement has succeeded. ``writes`` is false if it was a query."""
        self._may_add &= writes

    def _schema_has_delete_trigger(self, session: SqlConnection) -> bool:
        token = special_schema_hash(session)
        if token != self._schema:
            ((has_trigger,),) = session.execute(_HAS_DELETE_TRIGGER.format(schema_source(session)))
            self._has_delete_trigger, self._schema = bool(has_trigger), token
        return self._has_delete_trigger
