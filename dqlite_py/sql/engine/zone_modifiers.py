"""Detection of the date modifiers 'localtime' and 'utc', which a client in another time zone may not use.

SQLite applies them with the time zone of the process, and has no hook for another. A lexical test finds
the statements and definitions that may use one. The compiled program then shows whether a statement does,
including through its views, triggers and column defaults.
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
)
from dqlite_py.sql.engine.programs import list_instructions

_MESSAGE: Final = (
    "cannot use the date modifier 'localtime' or 'utc', because the server is in another time zone than this "
    "program. The statement has it, or a view, trigger or column default that it uses. Run the program and the "
    "servers with the same TZ, or convert times in the program"
)
# CREATE TABLE can have a query, and DROP TABLE runs the actions of foreign keys.
_EVALUATING_VERBS: Final = sqltext.DML_VERBS | {"CREATE", "DROP", "SELECT", "VALUES", "WITH"}
_DEFINITIONS: Final = "SELECT CAST(name AS BLOB), CAST(sql AS BLOB) FROM {} WHERE type <> 'index' AND sql NOTNULL"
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

    is_unconditional: bool
    parameters: tuple[tuple[int, str], ...]  # the index and the name of each that may become a modifier

    def refuse(self, runs: Iterable[Any]) -> None:
        """Raise OtherTimeZone if the statement uses the zone with one of these parameter sets."""
        if self.is_unconditional:
            raise OtherTimeZone(_MESSAGE)
        for values in runs:
            for index, name in self.parameters:
                # SQLite reports a missing value itself.
                for value in (values.get(name),) if isinstance(values, Mapping) else values[index : index + 1]:
                    if _is_zone_modifier(value):
                        raise OtherTimeZone(_MESSAGE)


def _is_zone_modifier(value: object) -> bool:
    if not isinstance(value, str | bytes) or len(value) > _MAX_MODIFIER_LENGTH:
        return False
    return (value if isinstance(value, str) else value.decode("latin-1")).lower() in ZONE_MODIFIERS


def find_schema_modifiers(connection: Any, source: str) -> dict[str, ModifierKind]:
    """Return the objects of the schema table ``source`` that may use the zone, by their names in lower case."""
    found: dict[str, ModifierKind] = {}
    for name, sql in connection.execute(_DEFINITIONS.format(source)).fetchall():
        if kind := find_zone_modifiers(sql.decode(errors="replace")):
            key = name.decode(errors="replace").lower()
            found[key] = max(kind, found.get(key, kind))  # a trigger may have the name of a table
    return found


def find_zone_use(
    connection: apsw.Connection, sql: str, parameters: Any, schema: Mapping[str, ModifierKind], reported: ReportedNames
) -> ZoneUse | None:
    """Return when a statement uses the time zone, or None if it never does. Raises like its compilation.

    ``schema`` is the result of ``find_schema_modifiers``. The authorizer must be enabled, and fill in ``reported``.
    """
    kind = find_zone_modifiers(sql)
    if not (kind or schema):
        return None
    analysis = sqltext.analyze(sql)
    if analysis.first_word not in _EVALUATING_VERBS or not analysis.is_single:
        return None
    with closing(list_instructions(connection, sql, parameters)) as instructions:
        first = list(islice(instructions, 1))  # compiles the statement
        kind = max([kind, *(schema[name] for name in reported.object_names.intersection(schema))])
        # The authorizer reports no call of a column default, and not every view.
        if not kind and reported.reported_functions.isdisjoint(FIRST_MODIFIER):
            return None
        programs = list(_read_programs(chain(first, instructions)))
    if kind is ModifierKind.COMPUTED and any(program.calls for program in programs):
        # The program does not show where a computed modifier comes from, so it may be any constant.
        modifiers = {one for program in programs for loaded in program.constants.values() for one in loaded}
    else:
        modifiers = {one for program in programs for one in program.constant_modifiers()}
    numbers = sorted(one for one in modifiers if isinstance(one, int))
    use = ZoneUse(
        not modifiers.isdisjoint(ZONE_MODIFIERS),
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
