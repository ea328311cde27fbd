"""The authorizer for users' statements, and rewrites of statements that assume a local file.

SQLite calls the authorizer while it compiles a statement. ``Authorizer`` denies anything that would
affect only this member (files, temporary tables, connection settings) or take control of the
transaction.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import pairwise
from typing import Any, Final

import apsw

from dqlite_py import sqltext
from dqlite_py.sqlite import functions
from dqlite_py.sqlite.change_log import ASKS, ChangeLog
from dqlite_py.sqlite.connection_limits import ConnectionLimits
from dqlite_py.sqlite.connection_state import DATA_VERSION, SWITCHES, StateInForce
from dqlite_py.sqlite.costs import VALUE_BYTES_MAX
from dqlite_py.sqlite.haste import REFUSED_PRAGMAS, Haste
from dqlite_py.sqlite.nesting import WRITES_MAX
from dqlite_py.sqlite.renewal import Schema
from dqlite_py.sqlite.schema_identity import SchemaIdentity
from dqlite_py.sqlite.touched import KEPT_MAX, Touched

_COMPILED_BYTES_MAX: Final = 16_384  # apsw does not cache longer statements
# Marks users' statements in apsw's cache; see ``Authorizer``.
USERS = apsw.SQLITE_PREPARE_PERSISTENT
OURS = "_dqlite_"
SQLITES = "sqlite_"
TEXT_BYTES_MAX = 4 << 20

_MODULES = frozenset(
    ("fts3", "fts4", "fts5", "fts5vocab", "fts4aux", "rtree", "rtree_i32", "geopoly")
)
_FUNCTIONS = frozenset(("load_extension", "fts3_tokenizer"))
_WRITES: Final = (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE)
_TEMPORARY = frozenset(
    (
        apsw.SQLITE_CREATE_TEMP_INDEX,
        apsw.SQLITE_CREATE_TEMP_TABLE,
        apsw.SQLITE_CREATE_TEMP_TRIGGER,
        apsw.SQLITE_CREATE_TEMP_VIEW,
    )
)
_QUESTIONS = (  # pragmas whose argument only selects what they report
    "foreign_key_check", "foreign_key_list", "index_info", "index_list", "index_xinfo",
    "integrity_check", "quick_check", "table_info", "table_list", "table_xinfo",
)  # fmt: skip
_STATES = ("foreign_keys", *SWITCHES)
_CHANGES = (  # pragmas that change the database itself, or last for a transaction
    "application_id", "defer_foreign_keys", "incremental_vacuum", "optimize", "user_version",
)  # fmt: skip
_AS_IT_IS = ("journal_mode", "wal")  # many programs set this, and it is always the case
_ON: Final = frozenset(("1", "on", "true", "yes"))
_ONE_REQUEST: Final = "a request is a transaction, over HTTP with `transaction` in its URL"
NO_SAVEPOINTS: Final = "savepoints need an interactive transaction"
_ATTACH: Final = (
    "ATTACH is not there, a statement sees one database: open a connection to each, or copy them "
    "by backup() into files of sqlite3, which attaches them"
)
_TEMPORARIES: Final = (
    "temporary tables, views, triggers and indexes are not there, any server may run the next "
    "statement: use WITH, or a table that you drop"
)


# Unlike sqltext.BLANKS, this excludes an unterminated comment.
_GAP: Final = r"(?>[\s\ufeff]|--[^\n]*\n|/\*.*?\*/)*+"
_NAME: Final = r"""["'`\[]?({})["'`\]]?"""
_PRAGMA: Final = re.compile(
    rf"{_GAP}pragma\b{_GAP}(?:{_NAME.format('?:main')}{_GAP}\.{_GAP})?"
    rf"{_NAME.format('[a-z_]++')}{_GAP}([=(][^;]*+)?(?>{_GAP};)*+{_GAP}(?:--[^\n]*)?",
    re.IGNORECASE | re.DOTALL,
)
_VACUUM: Final = sqltext.statement_pattern(r"vacuum(?:\s+main)?[\s;]*")
# Tuning pragmas have no effect, because the operator tunes the server. As in SQLite, those in the
# first set return the current value, and those in the second return nothing.
_TELLING: Final = frozenset(
    (
        "analysis_limit", "busy_timeout", "hard_heap_limit", "journal_mode", "locking_mode",
        "journal_size_limit", "max_page_count", "secure_delete", "soft_heap_limit", "threads",
        "mmap_size", "wal_autocheckpoint",
    )
)  # fmt: skip
_SILENT: Final = frozenset(
    (
        "auto_vacuum", "automatic_index", "cache_size", "cache_spill", "cell_size_check",
        "checkpoint_fullfsync", "default_cache_size", "encoding", "fullfsync", "page_size",
        "read_uncommitted", "synchronous", "temp_store",
    )
)  # fmt: skip
_WITHOUT_EFFECT: Final = "PRAGMA accepted_without_effect"  # SQLite ignores unknown pragmas
_INSTEAD: Final = {
    # SQLite would reveal the path of the file on this member.
    "database_list": "SELECT 0 AS seq, 'main' AS name, '' AS file",
    "table_list": f"SELECT * FROM pragma_table_list WHERE name NOT GLOB '{OURS}*'",  # noqa: S608
    "change_log": ASKS,
    "data_version": f"SELECT data_version FROM {DATA_VERSION}",  # noqa: S608
    "shrink_memory": _WITHOUT_EFFECT,
    # The result for a database without a WAL, because the server runs its own checkpoints.
    "wal_checkpoint": "SELECT 0 AS busy, -1 AS log, -1 AS checkpointed",
}


def as_meant_here(sql: str) -> str:
    """Rewrite VACUUM, file-related pragmas and schema queries for a replicated database.

    Other statements are returned unchanged.
    """
    if _VACUUM.fullmatch(sql):
        return "PRAGMA incremental_vacuum"  # it works in a transaction, and writes fewer pages
    found = _PRAGMA.fullmatch(sql)
    if found is None:
        return without_ours(sql)
    name = found[1].lower()
    if found[2] and name != "wal_checkpoint":
        if name in _TELLING:
            return f"PRAGMA {name}"
        return _WITHOUT_EFFECT if name in _SILENT else sql
    return _INSTEAD.get(name, sql)


def without_ours(sql: str) -> str:
    """Rewrite a query on the schema so that it omits the server's tables. Other SQL is unchanged.

    Libraries process every table that they find in the schema. A CTE replaces the schema table, and
    it can provide the rowid only as a column that ``*`` would include. A query that uses both is
    therefore not rewritten. The rewrite only inserts text near the start, so offsets shift by a
    constant.
    """
    if "_" not in sql:
        return sql
    small = sql.lower()  # a regular expression would take 300 times as long, holding the GIL
    if not any(name in small for name in _SCHEMAS):
        return sql
    tokens = [(one.start(), one.group().strip('"`[]').lower()) for one in sqltext.tokens(sql)]
    words = [word for _, word in tokens]
    called = {word for word, following in pairwise(words) if following == "("}
    asked = {word for word in words if word in _SCHEMAS} - called  # a CTE takes no arguments
    rowids = _ROWIDS.intersection(words)
    shown = ", ".join((*sorted(rowids), "*"))
    if not asked or words[0] not in {"select", "with"} or (rowids and "*" in words):
        return sql
    text = list(sql)
    for (start, word), following in zip(tokens, words[2:], strict=False):
        if word == "main" and following in asked:
            end = sql.index(".", start) + 1
            text[start:end] = " " * (end - start)
    places = ", ".join(
        f"{name} AS (SELECT {shown} FROM main.{name} "  # noqa: S608 - only constant names
        f"WHERE {_SCHEMAS[name]} NOT GLOB '{OURS}*')"
        for name in sorted(asked)
    )
    if words[0] == "select":
        return f"WITH {places} {''.join(text)}"
    start, word = tokens[1]
    after = start + len(word) if word == "recursive" else tokens[0][0] + len("with")
    return f"{''.join(text[:after])} {places}, {''.join(text[after:])}"


_SCHEMAS: Final = {  # schema tables, and their column with the table name
    "sqlite_master": "tbl_name",
    "sqlite_schema": "tbl_name",
    "pragma_table_list": "name",
}
_ROWIDS: Final = frozenset(("rowid", "_rowid_", "oid"))


class Guard:
    """The SQLite authorizer of one connection, with its limits, emulated state and caches.

    It allows everything while ``enabled`` is false. Setting an authorizer makes SQLite recompile
    all statements, so each connection keeps one for its lifetime, and disables it for the server's
    own statements.

    SQLite does not call the authorizer for a cached statement, so users' statements are cached
    separately, by USER_STATEMENT_FLAG.
    """

    __slots__ = (
        "_known",
        "_log",
        "_own_questions",
        "_parameters",
        "_schema",
        "_writes",
        "haste",
        "limits",
        "on",
        "questions",
        "refusal",
        "savepoints",
        "schema_token",
        "state",
        "stops",
        "text",
        "touched",
    )

    def __init__(self, connection: apsw.Connection) -> None:
        self._own_questions = 0  # authorizer calls for the server's statements
        # Call this only while ``enabled`` is false.
        self.schema_token = SchemaIdentity(connection, lambda: self._own_questions).token
        self._known: dict[str, Touched] = {}  # by statement text, most recently used last
        self.touched = Touched()  # of the running or the last statement
        self._schema = Schema(self.schema_token)
        self._parameters: Any = ()
        self._writes = 0  # write operations seen while compiling the statement
        self._log: ChangeLog | None = None
        self.state = StateInForce(connection)
        self.limits = ConnectionLimits(connection, self)
        self.on = False
        self.questions = 0  # authorizer calls for users' statements
        self.savepoints = False  # whether users may create and release savepoints
        self.haste: Haste | None = None  # set on the event loop's connection
        self.refusal = ""  # why the last statement was denied
        self.text = ""  # of the running or the last statement
        self.stops: Callable[[], bool] = bool  # whether the statement must end

    def begin(self, text: str, parameters: Any) -> None:
        """Enable authorization for a user's statement, which may already be compiled and cached."""
        known, self._writes = self._known, 0
        self.touched = known.pop(text) if text in known else Touched()
        if len(text) <= _COMPILED_BYTES_MAX:  # SQLite compiles longer ones every time
            known[text] = self.touched
        if len(known) > KEPT_MAX:
            del known[next(iter(known))]
        self.on, self.refusal, self.text, self._parameters = True, "", text, parameters

    def end(self) -> None:
        """Disable authorization after a user's statement has ended."""
        self.on, self.stops = False, bool
        self.state.take_back()

    def settled(self, connection: apsw.Connection) -> Touched:
        """Return the tables that the current statement uses. It must have started running."""
        touched = self.touched
        if not touched.is_settled:
            was_on, self.on = self.on, False
            try:
                schema, parameters = self._schema, self._parameters
                schema.look(connection)
                touched.settle(has_virtual=schema.has_virtual)
                touched.needs_leader = schema.needs_leader(connection, self.text, parameters)
            finally:
                self.on = was_on
        return touched

    def see_schema(self, connection: apsw.Connection) -> None:
        """Update the cached analysis to the schema that the connection's transaction sees."""
        was_on, self.on = self.on, False
        try:
            self.limits.see_schema(self._schema.look(connection))
        finally:
            self.on = was_on

    def compiles_again(self) -> None:
        """Reset the count of write operations, because the statement may be compiled again."""
        self._writes = 0

    def tell_triggers(self) -> None:
        """Before a write, make changes() return the client's value inside triggers that call it."""
        if self._schema.asks_changes:
            was_on, self.on = self.on, False
            try:
                self.state.hand_over()
            finally:
                self.on = was_on

    @classmethod
    def of(cls, connection: apsw.Connection) -> Guard:
        """Return the authorizer of ``connection``, installing it and the SQL functions on first
        use.
        """
        guard = connection.authorizer
        if not isinstance(guard, Guard):
            guard = cls(connection)
            connection.authorizer = guard
            functions.register(connection, guard)
            connection.limit(apsw.SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)
            connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, TEXT_BYTES_MAX)
        return guard

    @property
    def has_virtual_tables(self) -> bool:
        """Whether the schema had virtual tables when it was last refreshed."""
        return self._schema.has_virtual

    @property
    def refuses_large(self) -> bool:
        """Whether the connection runs statements on the event loop, so large values are refused."""
        return self.haste is not None

    def log_of(self, connection: apsw.Connection) -> ChangeLog | None:
        """Start the change log for a new request and return it, or None if it is disabled."""
        if self._log is None:
            self._log = ChangeLog(connection, self.state.unseen, self.schema_token)
        return self._log if self._log.begin() else None

    def __call__(
        self,
        operation: int,
        first: str | None,
        second: str | None,
        database: str | None,
        source: str | None,
    ) -> int:
        """Return SQLITE_OK or SQLITE_DENY. See sqlite3_set_authorizer for the arguments."""
        if not self.on:
            self._own_questions += 1
            return apsw.SQLITE_OK
        self.questions += 1
        refusal = self._judge(operation, first or "", second or "", database)
        if refusal:
            self.refusal = refusal
            return apsw.SQLITE_DENY
        self.touched.note(operation, first or "", second or "", source)
        return apsw.SQLITE_OK

    def _judge(self, operation: int, first: str, second: str, database: str | None) -> str:
        """Return why the operation is denied, or an empty string if it is allowed."""
        if operation in (apsw.SQLITE_ANALYZE, apsw.SQLITE_REINDEX):
            return ""  # these may apply to all tables, including the server's
        # SQLite does not pass the new name of a renamed table.
        renames = operation == apsw.SQLITE_ALTER_TABLE and OURS in self.text.lower()
        if renames or first.lower().startswith(OURS) or second.lower().startswith(OURS):
            return f"tables whose names begin with {OURS} are the server's"
        if operation == apsw.SQLITE_READ or operation == apsw.SQLITE_SELECT:
            return ""
        if operation in _WRITES:
            self._writes += 1
            if self._writes > WRITES_MAX:
                return "the statement involves too many triggers and foreign key actions"
        if operation == apsw.SQLITE_FUNCTION:
            return f"{second}() is not available" if second.lower() in _FUNCTIONS else ""
        if operation == apsw.SQLITE_PRAGMA:
            name, argument = first.lower(), second.lower()
            if self.haste is not None and name in REFUSED_PRAGMAS:
                return "this pragma must run on a thread"
            if name == "foreign_keys" and (argument in _ON) == self.state.keys_hold:
                return ""
            return _judge_pragma(name, argument)
        if operation == apsw.SQLITE_TRANSACTION:
            return f"{first} is not a statement here: {_ONE_REQUEST}"
        if operation == apsw.SQLITE_SAVEPOINT:
            return "" if self.savepoints else NO_SAVEPOINTS
        if operation in (apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH):
            return _ATTACH
        if operation == apsw.SQLITE_UPDATE and first == "sqlite_temp_master":
            return ""  # ALTER TABLE checks it for views and triggers; users cannot write to it
        if operation in _TEMPORARY or database == "temp":
            return _TEMPORARIES
        if operation == apsw.SQLITE_CREATE_VTABLE and second.lower() not in _MODULES:
            return f"virtual tables of module {second} are not replicated"
        return ""


def schema_token(connection: object) -> int:
    """Return a number that identifies the schema that a session sees; see ``schema_identity``."""
    assert isinstance(connection, apsw.Connection)
    return Guard.of(connection).schema_token()


def _judge_pragma(name: str, argument: str) -> str:
    if name == "database_list":  # as a statement, ``rewrite_for_replication`` has replaced it
        return "where the database lies is not for users; its schema is main"
    if name == "change_log":  # when it only reads, it was replaced too
        return "PRAGMA change_log = ... is a request of its own, outside of a transaction"
    if not argument or name in _QUESTIONS or name in _CHANGES or (name, argument) == _AS_IT_IS:
        return ""
    if name in _STATES:
        over_http = f", or add `{name}={argument}` to the HTTP URL" if name == _STATES[0] else ""
        return f"PRAGMA {name} is a connection setting: use the driver{over_http}"
    if name == "writable_schema":
        return f"{name} is set by the server: POST the dump to /db/load, or use `.restore FILE`"
    return f"PRAGMA {name} is unknown, or set by the server on a replicated database"
