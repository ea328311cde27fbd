"""The authorizer for users' statements, and rewrites of statements that assume a local file.

SQLite calls the authorizer while it compiles a statement. ``Authorizer`` denies anything that would
affect only this member (files, connection settings) or take control of the transaction. It allows
temporary objects only on a connection that belongs to one client.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import pairwise
from typing import Any, Final, Protocol

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext.pragmas import IGNORED_PRAGMAS, REPORTING_PRAGMAS
from dqlite_py.lib.sqltext.server_objects import SERVER_TABLE_PREFIX, is_server_object
from dqlite_py.replica.sqlite.writers import is_private
from dqlite_py.sql.engine import optimize, server_functions
from dqlite_py.sql.engine.change_log import RETENTION_QUERY, ChangeLog
from dqlite_py.sql.engine.connection_limits import MAX_VALUE_BYTES, ConnectionLimits
from dqlite_py.sql.engine.connection_state import BOOLEAN_PRAGMAS, DATA_VERSION_TABLE, ConnectionStateEmulator
from dqlite_py.sql.engine.extension_guard import ExtensionGuard
from dqlite_py.sql.engine.inline_limits import MAX_INLINE_CALLS, NON_INLINE_PRAGMAS, InlineLimits
from dqlite_py.sql.engine.nesting import MAX_NESTED_WRITES
from dqlite_py.sql.engine.programs import NeedsCallbacks, RegisteredNames
from dqlite_py.sql.engine.reindex import SchemaCache
from dqlite_py.sql.engine.reserved_names import RESERVED_MESSAGE, ReservedNames, mentions_server_object
from dqlite_py.sql.engine.schema_identity import SchemaHasher
from dqlite_py.sql.engine.schema_trust import may_trust_schema, sqlite_pragmas
from dqlite_py.sql.engine.table_access import MAX_CACHED_STATEMENTS, TableAccess
from dqlite_py.sql.engine.zone_modifiers import find_zone_use

_MAX_CACHED_SQL_BYTES: Final = 16_384  # apsw does not cache longer statements
# Marks users' statements in apsw's cache; see ``Authorizer``.
USER_STATEMENT_FLAG = apsw.SQLITE_PREPARE_PERSISTENT
SQLITE_TABLE_PREFIX = "sqlite_"
MAX_STATEMENT_BYTES = 4 << 20
# The server's own statements name these built-in tables as in ``temp.dbstat``. SQLite finds a built-in
# table in any schema, so only a temporary object of the same name would shadow it.
BUILT_IN_TABLE_NAMES: Final = frozenset(
    (
        "dbstat", "pragma_foreign_key_list", "pragma_index_list", "pragma_index_xinfo", "pragma_table_info",
        "pragma_table_list", "pragma_table_xinfo", "pragma_page_count", "pragma_page_size",
    )
)  # fmt: skip

_ALLOWED_MODULES = frozenset(("fts3", "fts4", "fts5", "fts5vocab", "fts4aux", "rtree", "rtree_i32", "geopoly"))
_DENIED_FUNCTIONS = frozenset(("load_extension", "fts3_tokenizer"))
_WRITES: Final = (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE)
_ON_COLUMNS: Final = (apsw.SQLITE_READ, apsw.SQLITE_UPDATE)  # their second argument is a column
_NO_CONTEXT: Final = nullcontext()
_TEMPORARY = frozenset(
    (
        apsw.SQLITE_CREATE_TEMP_INDEX,
        apsw.SQLITE_CREATE_TEMP_TABLE,
        apsw.SQLITE_CREATE_TEMP_TRIGGER,
        apsw.SQLITE_CREATE_TEMP_VIEW,
    )
)
_QUERY_PRAGMAS = (  # pragmas whose argument only selects what they report
    "foreign_key_check", "foreign_key_list", "index_info", "index_list", "index_xinfo",
    "integrity_check", "quick_check", "table_info", "table_list", "table_xinfo",
)  # fmt: skip
_CONNECTION_PRAGMAS = ("foreign_keys", *BOOLEAN_PRAGMAS)
_WRITE_PRAGMAS = (  # pragmas that change the database itself, or last for a transaction
    "application_id", "defer_foreign_keys", "incremental_vacuum", "optimize", "user_version",
)  # fmt: skip
# Their results depend on the connection's functions or collations, although their programs call none.
_REGISTRATION_PRAGMAS: Final = frozenset(("collation_list", "function_list", "optimize", "table_list"))
_SCHEMA_VERBS: Final = frozenset(("ALTER", "ANALYZE", "CREATE", "DROP", "REINDEX"))
_JOURNAL_MODE_WAL = ("journal_mode", "wal")  # many programs set this, and it is always the case
_ONE_REQUEST: Final = (
    "each request is one transaction. Use the driver's transactions, or add `transaction` to the HTTP URL"
)
NO_SAVEPOINTS_MESSAGE: Final = "savepoints need an interactive transaction"
_ATTACH: Final = (
    "ATTACH is not supported: open one connection per database, or copy the databases to local files "
    "with backup() and attach those in sqlite3"
)
_TEMPORARIES: Final = (
    "temporary tables, views, triggers and indexes are not supported in this request, because they belong to "
    "a connection: use WITH, a regular table that you drop afterwards, a libSQL client, "
    "or the Python driver"
)
_DEFINITIONS: Final = (
    apsw.SQLITE_ALTER_TABLE, apsw.SQLITE_CREATE_TABLE, apsw.SQLITE_CREATE_TEMP_TABLE, apsw.SQLITE_CREATE_TEMP_TRIGGER,
    apsw.SQLITE_CREATE_TEMP_VIEW, apsw.SQLITE_CREATE_TRIGGER, apsw.SQLITE_CREATE_VIEW, apsw.SQLITE_CREATE_VTABLE,
)  # fmt: skip


# Pragmas that cannot be changed, with their values on every server. Restating one is accepted.
_FIXED_PRAGMAS: Final = {
    "case_sensitive_like": False, "count_changes": False, "empty_result_callbacks": False,
    "full_column_names": False, "legacy_file_format": False, "reverse_unordered_selects": False,
    "short_column_names": True, "writable_schema": False,
}  # fmt: skip
# The pragmas that only report something when they have no value.
_READABLE_PRAGMAS: Final = frozenset(
    (
        *REPORTING_PRAGMAS, *IGNORED_PRAGMAS, *_FIXED_PRAGMAS, *_CONNECTION_PRAGMAS, "collation_list",
        "compile_options", "data_version", "freelist_count", "function_list", "module_list", "page_count",
        "pragma_list", "query_only", "schema_version", "temp_store_directory",
    )
)  # fmt: skip
# The session stores these settings, so their tables would show the server's.
_CLIENT_PRAGMAS: Final = frozenset(("busy_timeout", "defer_foreign_keys", "query_only"))
_PRAGMA_SUBSTITUTES: Final = {
    # SQLite would reveal the path of the file on this member.
    "database_list": "SELECT 0 AS seq, 'main' AS name, '' AS file",
    "table_list": f"SELECT * FROM pragma_table_list WHERE name NOT GLOB '{SERVER_TABLE_PREFIX}*'",  # noqa: S608
    "change_log": RETENTION_QUERY,
    "data_version": f"SELECT data_version FROM {DATA_VERSION_TABLE}",  # noqa: S608
    "journal_mode": "SELECT 'wal' AS journal_mode",  # the connection of a read snapshot has no WAL
    "trusted_schema": "SELECT 1 AS trusted_schema",  # the connection's value depends on the statement
    # The result for a database without a WAL, because the server runs its own checkpoints.
    "wal_checkpoint": "SELECT 0 AS busy, -1 AS log, -1 AS checkpointed",
}


def rewrite_for_replication(sql: str) -> str:
    """Return the statement that runs in place of VACUUM, some pragmas and schema queries, and otherwise ``sql``."""
    analysis = sqltext.analyze(sql)
    if analysis.first_word == "VACUUM" and tuple(map(sqltext.unquote, analysis.words[1:])) in {(), ("main",)}:
        return "PRAGMA incremental_vacuum"  # it works in a transaction, and writes fewer pages
    pragma = analysis.pragma
    if pragma is not None and pragma.schema == "temp" and pragma.value is not None and pragma.name in REPORTING_PRAGMAS:
        return f"PRAGMA temp.{pragma.name}"
    if pragma is None or not pragma.is_on_main:
        return hide_server_tables(sql)
    name = pragma.name
    if (mask := optimize.mask_of(pragma)) is not None:
        return f"PRAGMA optimize({mask | optimize.ALL_TABLES_FLAG})"
    if pragma.value is None or name == "wal_checkpoint":
        return _PRAGMA_SUBSTITUTES.get(name, sql)
    if name in REPORTING_PRAGMAS:
        return _PRAGMA_SUBSTITUTES.get(name, f"PRAGMA {name}")
    return sql


def hide_server_tables(sql: str) -> str:
    """Rewrite a query on ``sqlite_schema`` so that it omits the internal ``_dqlite_`` tables.

    Client libraries would otherwise process those tables like the user's own. The rewrite adds a
    CTE that shadows the schema table. A CTE can provide the rowid only as an ordinary column, which
    ``*`` would include, so a query that uses both the rowid and ``*`` is not rewritten. Other SQL
    is also unchanged. Text is inserted only near the start, so error offsets shift by a constant.
    """
    if "_" not in sql:
        return sql
    lowered = sql.lower()  # a regular expression would take 300 times as long, holding the GIL
    if not any(name in lowered for name in _SCHEMAS):
        return sql
    tokens = [(one.start(), one.group().strip('"`[]').lower()) for one in sqltext.tokens(sql)]
    words = [word for _, word in tokens]
    # A CTE takes no arguments, and the query may define one of the same name.
    excluded = {word for at, word in enumerate(words) if word in _SCHEMAS and _is_called_or_defined(words, at)}
    referenced = {word for word in words if word in _SCHEMAS} - excluded
    rowids = _ROWIDS.intersection(words)
    columns = ", ".join((*sorted(rowids), "*"))
    has_wildcard = any(word == "*" and before in _BEFORE_WILDCARD for before, word in pairwise(words))
    if not referenced or words[0] not in {"select", "with"} or (rowids and has_wildcard):
        return sql
    text = list(sql)
    for at, word in enumerate(words):
        if word in referenced and words[at - 2 : at] == ["main", "."]:  # a CTE belongs to no schema
            start, end = tokens[at - 2][0], tokens[at][0]
            text[start:end] = " " * (end - start)
    ctes = ", ".join(
        f"{name} AS (SELECT {columns} FROM main.{name} "  # noqa: S608 - only constant names
        f"WHERE {_SCHEMAS[name]} NOT GLOB '{SERVER_TABLE_PREFIX}*')"
        for name in sorted(referenced)
    )
    if words[0] == "select":
        return f"WITH {ctes} {''.join(text)}"
    start, word = tokens[1]
    after = start + len(word) if word == "recursive" else tokens[0][0] + len("with")
    return f"{''.join(text[:after])} {ctes}, {''.join(text[after:])}"


def exposes_rowid(sql: str) -> bool:
    """Return whether ``hide_server_tables`` gives a query columns for the rowid, which may change how names resolve."""
    return hide_server_tables(sql) != sql and not _ROWIDS.isdisjoint(_bare_words(sql))


def is_natural_join(sql: str) -> bool:
    """Return whether a query may have a NATURAL join, which would also compare the columns for the rowid."""
    return "natural" in sqltext.token_texts(sql.lower())


def _bare_words(sql: str) -> list[str]:
    return [word.strip('"`[]') for word in sqltext.token_texts(sql.lower())]


def _is_called_or_defined(words: list[str], at: int) -> bool:
    match words[at + 1 : at + 4]:
        case ["(", *_] | ["as", "(" | "not", *_] | ["as", "materialized", "("]:
            return True
    return False


_BEFORE_WILDCARD: Final = frozenset(("select", "distinct", "all", ",", "."))
_SCHEMAS: Final = {  # schema tables, and their column with the table name
    "sqlite_master": "tbl_name",
    "sqlite_schema": "tbl_name",
    "pragma_table_list": "name",
}
_ROWIDS: Final = frozenset(("rowid", "_rowid_", "oid"))


class ClientHooks(Protocol):
    """The callbacks and limits that a client has installed on a connection. See ``client_functions``."""

    def authorize(self, operation: int, first: str | None, *details: str | None) -> int:
        """Return the client's verdict on an operation that the server allows."""

    def lower_limits(self) -> None:
        """Apply the client's limits."""

    def restore_limits(self) -> None:
        """Lift the client's limits."""

    def check_statement(self) -> None:
        """Raise apsw.Error if the statement that has just run must be undone."""


class _ServerTableDenied(apsw.AuthError):
    extendedresult = apsw.SQLITE_AUTH


class Authorizer:
    """The SQLite authorizer of one connection, which decides what users' statements may do.

    It also holds the connection's resource limits, the current client's settings and the schema
    caches. Setting an authorizer makes SQLite recompile all statements, so each connection keeps
    one for its lifetime. For the server's internal statements, ``enabled`` is set to false, which
    allows everything.

    SQLite does not call the authorizer for a cached statement. Users' statements are therefore
    prepared with USER_STATEMENT_FLAG, which caches them separately from internal ones.
    """

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self.hasher = SchemaHasher(connection)
        self.schema_hash = self.hasher.current_hash  # call this only while ``enabled`` is false
        # By statement text, most recently used last.
        self._access_cache: dict[str, TableAccess] = {}
        self.table_access = TableAccess()  # of the running or the last statement
        self._schema = SchemaCache(self.hasher)
        self._parameters: Any = ()
        self._writes = self._calls = 0  # write operations and function calls seen while compiling the statement
        self.reserved_names = ReservedNames()  # of the schema at the last refresh
        self._refreshed_token: int | None = None  # of that schema
        self._special_hash: int | None = None  # of its objects other than ordinary tables
        self._log: ChangeLog | None = None
        self.state = ConnectionStateEmulator(connection)
        self.extensions = ExtensionGuard(connection)
        self.limits = ConnectionLimits(connection)
        self.enabled = False
        self.unanalyzed_tables: Collection[str] = ()  # the running PRAGMA optimize skips them
        self.has_analyzed = False  # SQLite has compiled the analysis of a user's table since this was cleared
        # Whether views and triggers may use what a statement may use, and the connection's current setting.
        self.may_trust_schema = self.trusts_schema = False
        self.call_count = 0  # authorizer calls for users' statements
        self.allows_savepoints = False  # whether users may create and release savepoints
        self.inline_limits: InlineLimits | None = None  # set on the event loop's connection
        self.client_functions: ClientHooks | None = None  # set on a connection that has only one client
        self.denial_reason = ""  # why the last statement was denied
        self.sql = ""  # of the running or the last statement
        self.should_stop: Callable[[], bool] = bool  # whether the statement must end

    def begin(self, text: str, parameters: Any) -> None:
        """Enable authorization for a user's statement, which may already be compiled and cached.

        Raises apsw.AuthError if its program would read one of the server's tables.
        """
        cache, self._writes, self._calls = self._access_cache, 0, 0
        self.table_access = cache.pop(text) if text in cache else TableAccess(mentions_server_object(text))
        if len(text) <= _MAX_CACHED_SQL_BYTES:  # SQLite compiles longer ones every time
            cache[text] = self.table_access
        if len(cache) > MAX_CACHED_STATEMENTS:
            del cache[next(iter(cache))]
        self.denial_reason, self.sql, self._parameters = "", text, parameters
        if self.table_access.mentions_server_object or self.reserved_names.misuses:
            self.refresh_schema(self._connection)
            if self.reserved_names.is_opened_by(self._connection, text, parameters):
                raise _ServerTableDenied(RESERVED_MESSAGE)
        self.enabled = True

    def end(self) -> None:
        """Disable authorization after a user's statement has ended."""
        self.enabled, self.should_stop, self.unanalyzed_tables = False, bool, ()
        self.state.use_saved_changes_count()
        if self.client_functions is not None:
            self.client_functions.restore_limits()

    def final_table_access(self, connection: apsw.Connection, *, needs_program: bool = True) -> TableAccess:
        """Return the tables that the current statement reads and writes.

        Call this only after the statement has started running, because SQLite may recompile it
        until then. Without ``needs_program``, the sets may have only the tables that the authorizer saw.
        """
        touched, schema = self.table_access, self._schema
        if touched.is_final and (touched.has_program or not needs_program):
            return touched
        was_enabled, self.enabled = self.enabled, False
        try:
            token = schema.refresh(connection)
            touched.finalize((token, self.state.settings), schema.virtual_tables)
            touched.uses_other_version_index = schema.uses_other_version_index(connection, self.sql, self._parameters)
            if needs_program and not touched.has_program:
                self._add_program(touched)
        finally:
            self.enabled = was_enabled
        return touched

    def _add_program(self, touched: TableAccess) -> None:
        """Compile the current statement again, and add the tables of its program to ``touched``."""
        is_complete = touched.read_tables is None and touched.written_tables is None
        if is_complete or sqltext.analyze(self.sql).first_word in {"PRAGMA", "EXPLAIN"}:
            touched.has_program = True  # the remaining pragmas, and EXPLAIN, read only the schema
        elif len(self.sql) > _MAX_CACHED_SQL_BYTES:
            touched.add_program(None)  # each execution would pay for the second compilation
        else:
            programs = self._schema.programs(self._connection)
            touched.add_program(programs.read(programs.compile(self.sql, self._parameters)))

    def require_unaffected_by(self, names: RegisteredNames) -> None:
        """Raise NeedsCallbacks if a client's registrations may affect the current statement, which has not run yet.

        The verdict holds for the schema of the last refresh. Any doubt counts as an effect, including a
        compile error.
        """
        touched = self.table_access
        if names.affects_all_statements:
            raise NeedsCallbacks
        if touched.callable_for != (self._schema.token, self.state.settings):
            self._find_callable_functions(touched)
        if touched.callable_functions is None or not touched.callable_functions.isdisjoint(names.functions):
            raise NeedsCallbacks
        if names.collations and not self.known_collations().isdisjoint(names.collations):
            raise NeedsCallbacks

    def refuse_zone_modifiers(self, runs: Sequence[Any]) -> None:
        """Raise OtherTimeZone if the current statement uses the time zone with one of these parameter sets.

        The verdict holds for the schema of the last refresh. This may compile the statement, and raise its errors.
        """
        touched, current = self.table_access, (self._schema.token, self.state.settings)
        if touched.zone_use_for != current:
            with self._disabled():
                schema = self._schema.zone_modifiers(self._connection)
            self._writes = self._calls = 0
            touched.zone_use = find_zone_use(self._connection, self.sql, self._parameters, schema, touched)
            touched.zone_use_for = current
        if touched.zone_use is not None:
            touched.zone_use.refuse(runs)

    def known_collations(self) -> frozenset[str]:
        """Return the collations of the server, and those that the schema named at its last refresh."""
        with self._disabled():
            return self._schema.programs(self._connection).collations()

    def _find_callable_functions(self, touched: TableAccess) -> None:
        """Compile the current statement without running it, and record the functions that it may call."""
        touched.callable_for = touched.callable_functions = None
        if len(self.sql) > _MAX_CACHED_SQL_BYTES or sqltext.analyze(self.sql).first_word in _SCHEMA_VERBS:
            return  # a second compilation would be in vain, or would be repeated for each execution
        with self._disabled():
            compiled_for = self._schema.refresh(self._connection), self.state.settings
            programs = self._schema.programs(self._connection)
        touched.reported_functions.clear()
        instructions = programs.compile(self.sql, self._parameters)
        self.denial_reason, self._writes = "", 0
        if instructions is None:
            return  # it may compile with other parameters or functions
        with self._disabled():
            program = programs.read(instructions)
        touched.callable_for = compiled_for
        if program is None or touched.evaluates_any_table or _REGISTRATION_PRAGMAS & touched.object_names:
            return
        touched.callable_functions = program.functions.union(
            touched.reported_functions, programs.unlisted_functions(program)
        )
        touched.compiled_for = compiled_for
        touched.add_program(program)

    @contextmanager
    def _disabled(self) -> Iterator[None]:
        """Allow the server's own statements in the ``with`` block."""
        was_enabled, self.enabled = self.enabled, False
        try:
            yield
        finally:
            self.enabled = was_enabled

    def refresh_schema(self, connection: apsw.Connection) -> None:
        """Update the cached facts about the schema, and the limits derived from it, if it changed."""
        was_enabled, self.enabled = self.enabled, False
        try:
            token = self._schema.refresh(connection)
            if token != self._refreshed_token:
                self._refreshed_token = None  # an error below must not leave half of the facts outdated
                special_hash, previous, self._special_hash = self.hasher.special_hash, self._special_hash, None
                self.limits.refresh_schema(special_hash)
                if special_hash != previous:
                    self.reserved_names = ReservedNames(connection)
                    self.may_trust_schema = may_trust_schema(connection)
                self.extensions.refresh(token, has_virtual_tables=self.has_virtual_tables)
                self._refreshed_token, self._special_hash = token, special_hash
        finally:
            self.enabled = was_enabled

    def set_schema_trust(self, value: bool) -> None:
        """Set SQLite's ``trusted_schema``, which makes it recompile all statements."""
        self._connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, int(value))
        self.trusts_schema = value

    def writing_server_tables(self) -> AbstractContextManager[None]:
        """Return a context in which the server's writes to its own tables run no foreign key action or trigger.

        Switching these off recompiles every statement. That is done only if the schema had a use of a
        reserved name at its last refresh; otherwise there is nothing to run.
        """
        return self._without_actions() if self.reserved_names.misuses else _NO_CONTEXT

    @contextmanager
    def _without_actions(self) -> Iterator[None]:
        options = (apsw.SQLITE_DBCONFIG_ENABLE_FKEY, apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER)
        before = {option: self._connection.config(option, -1) for option in options}
        try:
            for option in options:
                self._connection.config(option, 0)
            yield
        finally:
            for option, value in before.items():
                self._connection.config(option, value)

    @contextmanager
    def _writing_change_log(self) -> Iterator[None]:
        with self.state.preserve_client_counters(), self.writing_server_tables():
            yield

    def limit_statement_cache(self, max_bytes: int) -> None:
        """Forget all cached statements if they use more than ``max_bytes``. Raises apsw.Error."""
        compiled_bytes = self._connection.status(apsw.SQLITE_DBSTATUS_STMT_USED)[0]
        if compiled_bytes + sum(map(len, self._access_cache)) > max_bytes:
            self.limits.evict_programs()
            self._access_cache.clear()

    def reset_compiled_write_count(self) -> None:
        """Reset the count of write operations that SQLite reported while compiling the statement.

        The count limits nested triggers and foreign key actions. Without the reset, recompiling the
        statement would count its writes twice.
        """
        self._writes = 0

    def set_changes_counter_for_triggers(self) -> None:
        """Before a write, make SQL's changes() return the current client's count inside triggers.

        Clients share the connection, so SQLite's own count may come from another client's
        statement. This method does nothing if no trigger can call changes().
        """
        if self._schema.may_call_changes:
            was_enabled, self.enabled = self.enabled, False
            try:
                self.state.set_sqlite_changes_counter()
            finally:
                self.enabled = was_enabled

    @classmethod
    def for_connection(cls, connection: apsw.Connection) -> Authorizer:
        """Return the connection's ``Authorizer``, installing it on first use.

        The first use also registers the server's SQL functions and sets SQLite's length limits.
        """
        authorizer = connection.authorizer
        if not isinstance(authorizer, Authorizer):
            authorizer = cls(connection)
            connection.authorizer = authorizer
            server_functions.register_functions(connection, authorizer)
            connection.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)
            connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, MAX_STATEMENT_BYTES)
        return authorizer

    @property
    def has_virtual_tables(self) -> bool:
        """Whether the schema had virtual tables when it was last refreshed."""
        return bool(self._schema.virtual_tables)

    @property
    def may_use_cached_program(self) -> bool:
        """Whether the current statement may come from the statement cache.

        Not before the authorizer has seen it, because apsw also caches the tail of a longer text under
        its own name. Nor if it is stale and the schema has long literals: SQLite would recompile it after
        the size of its rows has been checked, perhaps with other views.
        """
        access, current = self.table_access, (self._schema.token, self.state.settings)
        return access.has_records and (not self.limits.literal_bytes or access.compiled_for == current)

    @property
    def may_keep_uncounted_rows(self) -> bool:
        """Whether a trigger of the current statement may stop under FAIL, and keep rows that no counter includes."""
        return self.table_access.has_trigger_writes and (self._schema.mentions_fail or "fail" in self.sql.lower())

    @property
    def is_inline(self) -> bool:
        """Whether the connection runs statements on the event loop, so large values are refused."""
        return self.inline_limits is not None

    def begin_change_log(self, connection: apsw.Connection) -> ChangeLog | None:
        """Start recording a request's row changes for change data capture.

        Returns the connection's ``ChangeLog``, or None if the database's change log is disabled. Like
        ``refresh_schema``, this updates the facts about the schema.
        """
        self.refresh_schema(connection)
        if self._log is None:
            self._log = ChangeLog(connection, self._writing_change_log, self.schema_hash)
        return self._log if self._log.begin(self._refreshed_token) else None

    def __call__(
        self, operation: int, first: str | None, second: str | None, database: str | None, source: str | None
    ) -> int:
        """Allow or deny one operation of a statement that SQLite is compiling.

        Returns SQLITE_OK, SQLITE_IGNORE or SQLITE_DENY. See sqlite3_set_authorizer for the arguments.
        """
        if not self.enabled:
            self.hasher.compilations += 1
            return apsw.SQLITE_OK
        self.call_count += 1
        if operation == apsw.SQLITE_ANALYZE:
            # The statistics of a server's table would show that table, and samples of its rows.
            if is_server_object(first or "") or first in self.unanalyzed_tables:
                return apsw.SQLITE_IGNORE
            self.has_analyzed = True
        is_ignored = operation == apsw.SQLITE_PRAGMA and self._is_ignored(first or "", second, database)
        refusal = "" if is_ignored else self._denial(operation, first or "", second, database)
        if self.extensions.protected and not refusal and not _is_on_temporary_table(operation, first, database):
            refusal = self.extensions.shadow_denial(operation, first or "", second or "", self.sql, source)
        if refusal:
            self.denial_reason = refusal
            return apsw.SQLITE_DENY
        self.table_access.record(operation, first or "", second or "", source)
        verdict = apsw.SQLITE_OK
        if self.client_functions is not None:
            verdict = self.client_functions.authorize(operation, first, second, database, source)
        return apsw.SQLITE_IGNORE if is_ignored and verdict == apsw.SQLITE_OK else verdict

    def _is_ignored(self, name: str, value: str | None, database: str | None) -> bool:
        """Return whether a pragma succeeds without effect. A stateless client always has foreign keys enforced."""
        pragma = sqltext.Pragma(database, sqltext.fold_case(name), value)
        if value is not None and database == "temp":
            return pragma.name in IGNORED_PRAGMAS
        if value is None or not pragma.is_on_main:
            return pragma.is_on_main and pragma.name == "shrink_memory"
        if pragma.name == "foreign_keys":
            return self.state.is_stateless_client and pragma.is_on
        return pragma.name in IGNORED_PRAGMAS or _FIXED_PRAGMAS.get(pragma.name) == pragma.is_on

    def _denial(self, operation: int, first: str, argument: str | None, database: str | None) -> str:
        """Return why the operation is denied, or an empty string if it is allowed."""
        if operation in (apsw.SQLITE_ANALYZE, apsw.SQLITE_REINDEX):
            return ""  # these may apply to all tables, including the server's
        second = argument or ""
        if is_server_object(first) or (operation not in _ON_COLUMNS and is_server_object(second)):
            # Dropping a table looks up the parents of its foreign keys.
            is_dropping = operation == apsw.SQLITE_READ and sqltext.analyze(self.sql).first_word == "DROP"
            return "" if is_dropping else RESERVED_MESSAGE
        if operation == apsw.SQLITE_READ or operation == apsw.SQLITE_SELECT:
            return ""
        if operation in _WRITES:
            self._writes += 1
            if self._writes > MAX_NESTED_WRITES:
                return "the statement involves too many triggers and foreign key actions"
        if operation == apsw.SQLITE_FUNCTION:
            self._calls += 1
            if self.inline_limits is not None and self._calls > MAX_INLINE_CALLS:
                return "this query must run on a thread"
            return f"{second}() is not available" if second.lower() in _DENIED_FUNCTIONS else ""
        if operation == apsw.SQLITE_PRAGMA:
            return self._pragma_denial(sqltext.fold_case(first), argument, database)
        if operation == apsw.SQLITE_TRANSACTION:
            return f"{first} is not allowed in this request: {_ONE_REQUEST}"
        if operation == apsw.SQLITE_SAVEPOINT:
            return "" if self.allows_savepoints else NO_SAVEPOINTS_MESSAGE
        if operation in (apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH):
            return _ATTACH
        if operation == apsw.SQLITE_CREATE_VTABLE and second.lower() in self.extensions.modules:
            return "" if database == "main" else f"a virtual table of the extension module {second} cannot be temporary"
        if operation == apsw.SQLITE_CREATE_VTABLE and second.lower() not in _ALLOWED_MODULES:
            return (
                f"the virtual table module {second} is not supported on a replicated database, "
                "or belongs to an extension that the leader lacks (see --sql-extension)"
            )
        if operation in _TEMPORARY or _schema_of(operation, first, database) == "temp":
            return self._temporary_denial(operation, first)
        return ""

    def _pragma_denial(self, name: str, value: str | None, database: str | None) -> str:
        """Return why a pragma is denied, or an empty string. An empty ``value`` is a value too."""
        if self.inline_limits is not None and name in NON_INLINE_PRAGMAS:
            return "this pragma must run on a thread"
        is_known = name == "defer_foreign_keys" and self.allows_savepoints  # a transaction on the leader has it
        if name in _CLIENT_PRAGMAS and not is_known and f"pragma_{name}" in self.sql.lower():
            return f"pragma_{name} cannot show this connection's setting: execute PRAGMA {name} instead"
        if name in _WRITE_PRAGMAS:
            is_temporary = database == "temp" and value is not None and not is_private(self._connection)
            return _TEMPORARIES if is_temporary else ""
        if name in _QUERY_PRAGMAS:
            return ""
        if value is None:
            is_allowed = name in _READABLE_PRAGMAS or name not in sqlite_pragmas()  # SQLite ignores unknown ones
        elif name == "foreign_keys":
            is_allowed = sqltext.Pragma(None, name, value).is_on == self.state.enforces_foreign_keys
        else:
            is_allowed = (name, value.lower()) == _JOURNAL_MODE_WAL
        return "" if is_allowed and name != "change_log" else _explain_pragma_denial(name, value or "")

    def _words(self) -> list[str]:
        return [word.strip("\"'`[]") for word in sqltext.token_texts(self.sql.lower()) if word != ";"]

    def _new_name(self, operation: int, first: str) -> str:
        """Return the name that a CREATE or ALTER TABLE gives to its object, in lower case; empty if none."""
        if operation != apsw.SQLITE_ALTER_TABLE:
            return first.lower()
        words = self._words()
        return words[-1] if words[-3:-1] == ["rename", "to"] else ""

    def _temporary_denial(self, operation: int, name: str) -> str:
        """Return why an operation on the temporary schema is denied, or an empty string."""
        if operation == apsw.SQLITE_UPDATE and name == "sqlite_temp_master":
            return ""  # ALTER TABLE checks it for views and triggers; users cannot write to it
        if not is_private(self._connection):
            return _TEMPORARIES
        if operation not in _DEFINITIONS:
            return ""
        if (new_name := self._new_name(operation, name)) in BUILT_IN_TABLE_NAMES:
            return f"a temporary object cannot be named {new_name}, because the server uses that built-in table"
        # SQLite trusts the temporary schema, so it does not refuse these functions as in the main one.
        called = (word for word, after in pairwise(self._words()) if after == "(" and word in _DENIED_FUNCTIONS)
        return next((f"{word}() is not available in the definition of a temporary object" for word in called), "")


def schema_hash(connection: object) -> int:
    """Return a hash of the schema that ``connection`` sees, for use as a cache key."""
    assert isinstance(connection, apsw.Connection)
    return Authorizer.for_connection(connection).schema_hash()


def special_schema_hash(connection: object) -> int:
    """Like ``schema_hash``, but without the ordinary tables; see ``SchemaHasher``."""
    assert isinstance(connection, apsw.Connection)
    hasher = Authorizer.for_connection(connection).hasher
    hasher.current_hash()
    return hasher.special_hash


def writing_server_tables(connection: object, *, refresh: bool = False) -> AbstractContextManager[None]:
    """Return ``Authorizer.writing_server_tables`` for ``connection``.

    Pass ``refresh`` unless a user's statement has already run on it in the current transaction.
    """
    assert isinstance(connection, apsw.Connection)
    authorizer = Authorizer.for_connection(connection)
    if refresh:
        authorizer.refresh_schema(connection)
    return authorizer.writing_server_tables()


def _schema_of(operation: int, first: str | None, database: str | None) -> str | None:
    """Return the schema to which the arguments of an authorizer call refer."""
    return first if operation == apsw.SQLITE_ALTER_TABLE else database


def _is_on_temporary_table(operation: int, first: str | None, database: str | None) -> bool:
    # A temporary trigger may belong to a table of the main schema.
    return operation != apsw.SQLITE_CREATE_TEMP_TRIGGER and _schema_of(operation, first, database) == "temp"


def _explain_pragma_denial(name: str, argument: str) -> str:
    if name == "database_list":  # as a statement, ``rewrite_for_replication`` has replaced it
        return "the path of the database file is not available; the only schema is main"
    if name == "change_log":  # when it only reads, it was replaced too
        return "PRAGMA change_log=... must be the only statement of its request, outside a transaction"
    if name in _CONNECTION_PRAGMAS or name == "case_sensitive_like":
        over_http = f", or add `{name}={argument.lower()}` to the HTTP URL" if name == _CONNECTION_PRAGMAS[0] else ""
        return f"PRAGMA {name} is a connection setting: use the driver{over_http}"
    if name == "writable_schema":
        return f"PRAGMA {name} is not allowed: to load a dump, POST it to /db/load, or use `.restore FILE` in the shell"
    return f"PRAGMA {name} is unknown, or cannot be changed on a replicated database: check its name, or omit it"
