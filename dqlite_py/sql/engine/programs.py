"""Facts from the program into which SQLite compiles a statement, as EXPLAIN lists it.

The listing includes the subprograms of triggers and foreign key actions. It shows what SQLite does
not report to the authorizer: a table that is used only through USING or NATURAL JOIN, and the
functions of indexes, constraints and generated columns.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from itertools import islice, pairwise
from typing import Any, Final, NamedTuple

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext.callees import BUILT_IN_COLLATIONS
from dqlite_py.replica.sqlite.extensions import extensions_of
from dqlite_py.replica.sqlite.writers import is_private
from dqlite_py.sql.engine.connection_state import DATA_VERSION_TABLE

MAX_NAME_BYTES: Final = 255  # SQLite's limit for a function
MAX_INSTRUCTIONS: Final = 10_000  # listing these takes about 15 ms
# SQLite compiles these functions into other instructions, so EXPLAIN shows no call.
INLINE_FUNCTIONS: Final = frozenset(("coalesce", "ifnull", "iif", "if", "likely", "unlikely", "likelihood"))
OPEN_OPCODES: Final = frozenset(("OpenRead", "OpenWrite", "ReopenIdx"))
COMPILE_ERRORS: Final = (
    apsw.SQLError, apsw.AuthError, apsw.TooBigError, apsw.BindingsError, KeyError, OverflowError, TypeError, ValueError,
)  # fmt: skip
OPERATOR_FUNCTIONS: Final = ("->", "->>")  # the only names that a call spells with several tokens
_CALL_OPCODES: Final = frozenset(("Function", "PureFunc", "AggStep", "AggInverse", "AggValue", "AggFinal"))
# These run code that the listing does not show, or change the schema.
_OPAQUE_OPCODES: Final = frozenset(
    (
        "VBegin", "VCheck", "VCreate", "VDestroy", "VRename", "VUpdate", "CreateBtree", "Destroy", "DropIndex",
        "DropTable", "DropTrigger", "IntegrityCk", "LoadAnalysis", "ParseSchema", "SqlExec", "Vacuum",
    )
)  # fmt: skip
_RELEVANT_OPCODES: Final = OPEN_OPCODES | _CALL_OPCODES | _OPAQUE_OPCODES | {"Clear", "VOpen"}
# These virtual tables compute their rows without a statement.
_SELF_CONTAINED_TABLES: Final = ("json_each", "json_tree", DATA_VERSION_TABLE)
_OBJECTS: Final = """SELECT rootpage, CAST(tbl_name AS BLOB), CAST(sql AS BLOB) FROM {}.sqlite_schema
    WHERE type <> 'trigger'"""
_SCHEMA_TABLES: Final = {(0, 1): "sqlite_schema", (1, 1): "sqlite_temp_schema"}


class Program(NamedTuple):
    """The tables that a compiled statement opens and the functions that it calls, in lower case."""

    opened_tables: frozenset[str]
    written_tables: frozenset[str]
    functions: frozenset[str]


class RegisteredNames(NamedTuple):
    """The functions and collations that a client has registered, in lower case."""

    functions: frozenset[str]
    collations: frozenset[str]
    affects_all_statements: bool = False  # the client has an authorizer or limits

    def mentioned_in(self, sql: str) -> RegisteredNames | None:
        """Return the registrations that may affect ``sql`` in a database without a schema, or None if none can."""
        words = {*lower_case_words(sql), *OPERATOR_FUNCTIONS}
        names = self._replace(functions=self.functions & words, collations=self.collations & words)
        return names if any(names) else None


class NeedsCallbacks(Exception):
    """The statement has not run, because it may depend on something that its client has registered."""


def list_instructions(connection: apsw.Connection, sql: str, parameters: Any) -> Generator[Any, None, None]:
    """Compile a statement without running it, and yield the rows of EXPLAIN. Raises one of COMPILE_ERRORS.

    A pragma can take effect when it is compiled. The caller must not pass one without the authorizer.
    """
    if not sqltext.analyze(sql).is_single:
        raise ValueError("more than one statement")
    cursor = connection.cursor()
    try:
        yield from cursor.execute(sql, parameters or None, explain=1, can_cache=False)
    finally:
        cursor.close(True)


class ProgramReader:
    """Reads the programs of statements for one schema of one connection."""

    def __init__(self, connection: apsw.Connection) -> None:
        """Load the root pages and definitions of the tables. The authorizer must be disabled."""
        self._connection = connection
        self._table_by_root = dict(_SCHEMA_TABLES)
        self._definitions: dict[str, list[str]] = {}  # of each view, and each table with its indexes
        for number, schema in enumerate(("main", "temp") if is_private(connection) else ("main",)):
            rows: Any = connection.execute(_OBJECTS.format(schema)).fetchall()
            for root_page, name, sql in rows:
                table = self._table_by_root[number, root_page] = name.decode(errors="replace").lower()
                self._definitions.setdefault(table, []).append((sql or b"").decode(errors="replace"))
        self._collations: frozenset[str] | None = None

    def compile(self, sql: str, parameters: Any = ()) -> list[Any] | None:
        """Return the first instructions of a statement, or None if it does not compile."""
        try:
            return list(islice(list_instructions(self._connection, sql, parameters), MAX_INSTRUCTIONS))
        except COMPILE_ERRORS:
            return None

    def read(self, instructions: list[Any] | None) -> Program | None:
        """Return the facts of a compiled statement, or None if it may do anything. The authorizer must be disabled."""
        if instructions is None or len(instructions) == MAX_INSTRUCTIONS:
            return None
        opened: set[str] = set()
        written: set[str] = set()
        functions: set[str] = set()
        for _, opcode, first, second, third, operand, *_ in (
            row for row in instructions if row[1] in _RELEVANT_OPCODES
        ):
            if opcode in _CALL_OPCODES:
                functions.add(sqltext.fold_case(operand.rpartition("(")[0]))  # as in "lower(1)"
                continue
            if opcode in OPEN_OPCODES:
                table = self._table_by_root.get((third, second))
            elif opcode == "Clear":
                table = self._table_by_root.get((second, first))
            else:
                table = self._self_contained_table(operand) if opcode == "VOpen" else None
            if table is None:
                return None
            opened.add(table)
            if opcode in {"OpenWrite", "Clear"}:
                written.add(table)
        return Program(frozenset(opened), frozenset(written), frozenset(functions))

    def _self_contained_table(self, address: str) -> str | None:
        """Return the name of the virtual table at ``address``, if it is known to run no statement."""
        if not self._definitions:
            return ""  # no virtual table can reach anything through an empty schema
        for name in _SELF_CONTAINED_TABLES:
            if name not in self._definitions:
                instructions = self.compile(f"SELECT * FROM {name}") or ()  # noqa: S608
                if [row[5] for row in instructions if row[1] == "VOpen"] == [address]:
                    return name
        return None

    def unlisted_functions(self, program: Program) -> Iterator[str]:
        """Yield names that the definitions of the opened tables may call, although ``program`` shows no call.

        An inline function never shows. The functions of a generated column do not show while the plan
        takes the column from an index, and ANALYZE can change that plan.
        """
        for table in program.opened_tables:
            for words in map(lower_case_words, self._definitions.get(table, ())):
                has_generated_column = ("as", "(") in pairwise(words)
                yield from (
                    (*words, *OPERATOR_FUNCTIONS) if has_generated_column else INLINE_FUNCTIONS.intersection(words)
                )

    def collations(self) -> frozenset[str]:
        """Return the collations that a statement may use without failing to compile.

        These are the server's own, and those of the schema, because SQLite silently plans without
        an index whose collation is missing.
        """
        if self._collations is None:
            names = {callee.name for callee in BUILT_IN_COLLATIONS} | {"binary"}
            names.update(*(extension.sql_names for extension in extensions_of(self._connection).installed))
            for definitions in self._definitions.values():
                for words in map(lower_case_words, definitions):
                    names.update(name for word, name in pairwise(words) if word == "collate")
            self._collations = frozenset(names)
        return self._collations


def functions_in_definition(table_sql: str, sql: str) -> list[str] | None:
    """Return the name of each call in the stored definition of a table, or of an index on the table ``table_sql``.

    SQLite reports the calls while it creates the object in an empty database. There, each word of the
    definition names a function and a collation. Returns None if SQLite refuses the definition.
    """
    calls: list[str] = []

    def record(operation: int, _first: str | None, second: str | None, *_: str | None) -> int:
        if operation == apsw.SQLITE_FUNCTION:
            calls.append(sqltext.fold_case(second or ""))
        return apsw.SQLITE_OK

    statements, placeholder = dict.fromkeys((table_sql, sql)), lambda *_: 0
    if not all(sqltext.analyze(statement).is_single for statement in statements):
        return None
    with closing(apsw.Connection(":memory:")) as scratch, suppress(*COMPILE_ERRORS):
        for word in {word for statement in statements for word in lower_case_words(statement)}:
            if len(word.encode()) <= MAX_NAME_BYTES:
                scratch.create_scalar_function(word, placeholder, deterministic=True)
                scratch.create_collation(word, placeholder)
        scratch.authorizer = record
        for statement in statements:
            calls.clear()
            scratch.execute(statement)
        return calls
    return None


def lower_case_words(sql: str) -> list[str]:
    """Return the tokens of ``sql``, unquoted and in lower case."""
    return [sqltext.unquote(word) for word in sqltext.token_texts(sqltext.fold_case(sql))]
