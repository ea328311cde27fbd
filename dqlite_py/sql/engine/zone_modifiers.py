"""Detection of the date modifiers 'localtime' and 'utc', which a client in another time zone may not use.

SQLite applies them with the time zone of the process, and has no hook for another. A lexical test finds
the statements and definitions that may use one. The compiled program then shows whether a statement does,
including through its views, triggers and column defaults. A modifier that the statement computes is checked
while it runs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from itertools import chain, islice
from typing import Any, Final, NamedTuple, Protocol

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext.date_modifiers import (
    FIRST_MODIFIER,
    MAX_MARKED_ARGUMENTS,
    ZONE_MODIFIERS,
    ModifierKind,
    find_zone_modifiers,
    wrap_computed_modifiers,
)
from dqlite_py.lib.sqltext.lexer import tokenize
from dqlite_py.sql.engine.programs import list_instructions

CHECK_FUNCTION: Final = "dqlite_check_modifier"
_REMEDY: Final = (
    "Run the program and the servers with the same TZ, or convert times in the program. A client that sends no "
    "time zone, as over HTTP, can use the servers' zone only if their environment sets TZ"
)
_MESSAGE: Final = (
    "cannot use the date modifier 'localtime' or 'utc', because the server may be in another time zone than this "
    f"program. The statement has it, or a view, trigger or column default that it uses. {_REMEDY}"
)
_UNCHECKED_MESSAGE: Final = (
    "cannot check whether a computed date modifier in a view, trigger, column default or CREATE TABLE is 'localtime' "
    "or 'utc', and the server may be in another time zone than this program. Write the modifier with its unit, as in "
    f"n || ' days', or give both sides one zone. {_REMEDY}"
)
_CHECKED_VERBS: Final = sqltext.DML_VERBS | {"SELECT", "VALUES", "WITH"}
# CREATE TABLE can have a query, and DROP TABLE runs the actions of foreign keys.
_EVALUATING_VERBS: Final = _CHECKED_VERBS | {"CREATE", "DROP"}
_DEFINITIONS: Final = """SELECT CAST(name AS BLOB), CAST(sql AS BLOB), type = 'table', type = 'view'
    FROM {} WHERE type <> 'index' AND sql NOTNULL"""
# As EXPLAIN names SQLite's own functions, which take any number of arguments.
_FIRST_MODIFIER: Final = {f"{name}(-1)": position for name, position in FIRST_MODIFIER.items()}
_MAX_MODIFIER_LENGTH: Final = max(map(len, ZONE_MODIFIERS))

_Constant = str | int  # a text in lower case, or the number of a parameter


class OtherTimeZone(apsw.SQLError):
    """A statement would use the server's time zone, which is not its client's."""

    extendedresult = apsw.SQLITE_ERROR


class ReportedNames(Protocol):
    """The attributes of ``TableAccess`` that the authorizer fills in while SQLite compiles a statement."""

    object_names: set[str]
    reported_functions: set[str]


class ZoneUse(NamedTuple):
    """The conditions under which a compiled statement uses the time zone."""

    refusal: str  # empty unless the statement is refused with any parameters
    parameters: tuple[tuple[int, str], ...]  # the index and the name of each that may become a modifier

    def refuse(self, runs: Iterable[Any]) -> None:
        """Raise OtherTimeZone if the statement uses the zone with one of these parameter sets."""
        if self.refusal:
            raise OtherTimeZone(self.refusal)
        for values in runs:
            for index, name in self.parameters:
                # SQLite reports a missing value itself.
                for value in (values.get(name),) if isinstance(values, Mapping) else values[index : index + 1]:
                    if _is_zone_modifier(value):
                        raise OtherTimeZone(_MESSAGE)


def _is_zone_modifier(value: object) -> bool:
    if not isinstance(value, str | bytes):
        return False
    start = value[: _MAX_MODIFIER_LENGTH + 1]
    return (start if isinstance(start, str) else start.decode("latin-1")).partition("\0")[0].lower() in ZONE_MODIFIERS


def check_modifier(*arguments: Any) -> Any:
    """Return a modifier unchanged, or raise OtherTimeZone. This is the SQL function ``CHECK_FUNCTION``."""
    (value,) = arguments
    if _is_zone_modifier(value):
        raise OtherTimeZone(_MESSAGE)
    return value


def check_computed_modifiers(sql: str) -> str:
    """Return a query or a write that passes each modifier that it computes through ``CHECK_FUNCTION``."""
    is_checked = sqltext.analyze(sql).first_word in _CHECKED_VERBS
    return wrap_computed_modifiers(sql, CHECK_FUNCTION) if is_checked else sql


def find_schema_modifiers(connection: Any, source: str) -> dict[str, ModifierKind]:
    """Return the objects of the schema table ``source`` that may use the zone, by their names in lower case.

    The authorizer does not report every view, so a view or trigger inherits COMPUTED from the views that it names.
    """
    found: dict[str, ModifierKind] = {}
    texts: list[tuple[str, str, bool]] = []
    for raw_name, raw_sql, is_table, is_view in connection.execute(_DEFINITIONS.format(source)).fetchall():
        name, sql = raw_name.decode(errors="replace").lower(), raw_sql.decode(errors="replace")
        if kind := find_zone_modifiers(sql, only_defaults=is_table):
            found[name] = max(kind, found.get(name, kind))  # a trigger may have the name of a table
        if not is_table:
            texts.append((name, sql, is_view))
    views = {name for name, _, is_view in texts if is_view}
    if pending := [name for name in views if found.get(name) is ModifierKind.COMPUTED]:
        users = defaultdict(list)
        for name, sql, _ in texts:
            for view in views & _names_in(sql):
                users[view].append(name)
        while pending:
            for name in users.pop(pending.pop(), ()):
                found[name] = ModifierKind.COMPUTED
                pending.append(name)
    return found


def _names_in(sql: str) -> set[str]:
    return set(map(sqltext.unquote, set(tokenize(sql.lower()))))


def find_zone_use(
    connection: apsw.Connection, sql: str, parameters: Any, schema: Mapping[str, ModifierKind], reported: ReportedNames
) -> ZoneUse | None:
    """Return when a statement uses the time zone, or None if it never does. Raises like its compilation.

    ``sql`` is a result of ``check_computed_modifiers``, and ``schema`` that of ``find_schema_modifiers``. The
    authorizer must be enabled, and fill in ``reported``.
    """
    own_kind = find_zone_modifiers(sql)
    if not (own_kind or schema):
        return None
    analysis = sqltext.analyze(sql)
    if analysis.first_word not in _EVALUATING_VERBS or not analysis.is_single:
        return None
    with closing(list_instructions(connection, sql, parameters)) as instructions:
        first = list(islice(instructions, 1))  # compiles the statement
        names = reported.object_names | (_names_in(sql) if ModifierKind.COMPUTED in schema.values() else set())
        kinds = {schema[name] for name in names.intersection(schema)}
        # The authorizer reports no call of a column default, and not every view.
        if not (own_kind or kinds) and reported.reported_functions.isdisjoint(FIRST_MODIFIER):
            return None
        programs = list(_read_programs(chain(first, instructions)))
    if analysis.first_word not in _CHECKED_VERBS:
        kinds.add(own_kind)
    if ModifierKind.COMPUTED in kinds and any(program.calls for program in programs):
        return ZoneUse(_UNCHECKED_MESSAGE, ())
    modifiers = {one for program in programs for one in program.constant_modifiers()}
    numbers = sorted(one for one in modifiers if isinstance(one, int))
    use = ZoneUse(
        "" if modifiers.isdisjoint(ZONE_MODIFIERS) else _MESSAGE,
        tuple((number - 1, analysis.parameters.names.get(number, "")[1:]) for number in numbers),
    )
    return use if any(use) else None


class _Call(NamedTuple):
    """A call of a date function, whose arguments are in consecutive registers."""

    first_register: int
    first_modifier: int
    constant_mask: int  # a bit for each constant argument, whose register nothing else uses


class _Program(NamedTuple):
    """The main program of a statement or one subprogram, each of which has its own registers."""

    calls: list[_Call]
    constants: defaultdict[int, set[_Constant]]  # by the register into which they are loaded

    def constant_modifiers(self) -> Iterator[_Constant]:
        for register, first, mask in self.calls:
            for position in range(first, MAX_MARKED_ARGUMENTS):
                if mask >> position & 1:
                    loaded = self.constants[register + position]
                    # SQLite knows that 'now' is in UTC already, and skips the conversion.
                    is_now = position == first and mask >> (first - 1) & 1 and self._is_now(register + first - 1)
                    yield from loaded - {"utc"} if is_now else loaded

    def _is_now(self, register: int) -> bool:
        return self.constants[register] == {"now"}


def _read_programs(instructions: Iterable[Any]) -> Iterator[_Program]:
    program = _Program([], defaultdict(set))
    for address, opcode, first, second, _, operand, *_ in instructions:
        if not address:
            yield program
            program = _Program([], defaultdict(set))
        elif opcode == "Variable":
            program.constants[second].add(first)
        elif opcode == "String8" and len(operand or "") <= _MAX_MODIFIER_LENGTH:
            program.constants[second].add((operand or "").lower())
        elif opcode == "Function" and operand in _FIRST_MODIFIER:  # SQLite itself refuses the modifiers in PureFunc
            program.calls.append(_Call(second, _FIRST_MODIFIER[operand], first))
    yield program
