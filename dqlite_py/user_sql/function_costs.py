"""Limits for the built-in SQL functions whose run time is the product of two argument sizes.

Examples are LIKE, instr(), trim() and json_patch(). SQLite cannot interrupt a function call. Nearly
always one argument (the pattern, the needle, the set of characters, the patch) is a short constant,
and the call is linear in the other. This module finds the size of that argument in the text of a
statement or a schema. Where it is long or computed, the function is replaced
(``bounded_functions``) or the statement gets a lower length limit. See
docs/decisions/0019-statement-limits.md for the measurements.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import isqrt
from typing import Any, Final, NamedTuple

from dqlite_py.sqlite.writers import schema_source
from dqlite_py.sqltext.lexer import COMMENT, IDENTIFIER_CHARACTER, QUOTED
from dqlite_py.sqltext.parameters import VARIABLE, ParameterNumbering
from dqlite_py.user_sql.parameters import (
    intern_strings,
)

MAX_VALUE_BYTES: Final = 48 << 20  # of one value or row; the most that a log entry holds
SHORT_PATTERN_BYTES: Final = 64  # a pattern up to this size can be matched against any value
MAX_PATTERN_BYTES: Final = 50_000  # SQLite's default limit
_COMPUTED_PATTERN_BYTES: Final = 1024
_PATTERN_PRODUCT: Final = SHORT_PATTERN_BYTES * MAX_VALUE_BYTES
_PATCH_PRODUCT: Final = 1 << 36
_SHAPE_BYTES: Final = 64 << 10  # of a polygon that is compared with a computed one

# SQLite's own function is used while its second argument has at most this many bytes.
_REPLACEABLE: Final = {
    **dict.fromkeys(("instr", "replace"), 1024),
    **dict.fromkeys(("trim", "ltrim", "rtrim", "unhex"), 32),
}
_PATTERNS: Final = ("like", "glob")
_PATCHES: Final = ("json_patch", "jsonb_patch")
_SHAPES: Final = ("geopoly_overlap", "geopoly_within")
_MATCH: Final = "match"
_OPERATORS: Final = (*_PATTERNS, _MATCH)
_FULL_TEXT_QUERY_BYTES: Final = 32 << 10  # FTS5 parses a query in quadratic time
_COMPUTED_QUERY_BYTES: Final = 128 << 10
_COSTLY: Final = frozenset((*_REPLACEABLE, *_OPERATORS, *_PATCHES, *_SHAPES))
_STEMS: Final = ("instr", "replace", "trim", "unhex", *_OPERATORS, "_patch", "geopoly")
# The result of these functions is at most about as large as their arguments together.
_TRANSPARENT: Final = frozenset(
    (
        "lower", "upper", "char", "trim", "ltrim", "rtrim", "concat", "coalesce", "ifnull",
        "json", "jsonb", "json_object", "json_array", "jsonb_object", "jsonb_array",
    )
)  # fmt: skip
_BEFORE_NAME: Final = frozenset((",", "(", "=", "select", "from", "join", "update", "where", "on"))
_MAX_OPERAND_TOKENS: Final = 100  # a longer operand counts as computed
_NUMBER_BYTES: Final = 26  # of any number as text
# A literal in a shorter text is small enough for every column of a row.
_LONG_TEXT_BYTES: Final = 8 << 10
# The objects of a schema that can have costly calls, long literals, or deep nesting.
_SCHEMA_OBJECTS: Final = f"""SELECT CAST(type AS BLOB), CAST(name AS BLOB), CAST(tbl_name AS BLOB),
    CAST(sql AS BLOB) FROM {{}} WHERE octet_length(sql) > {_LONG_TEXT_BYTES}
    OR type LIKE 'view' OR type LIKE 'trigger' OR sql LIKE '%as%(%' OR sql LIKE 'create virtual%'
    OR {" OR ".join(f"sql LIKE '%{stem}%'" for stem in _STEMS)}"""  # noqa: S608
_FTS_MODULE: Final = re.compile(r"\busing\W{1,20}fts([345])\b", re.IGNORECASE)
TOKEN_PATTERN: Final = re.compile(
    rf"(?:{COMMENT}|\ufeff)|(?P<token>(?>[xX]?'[^']*+')++|(?>\"[^\"]*+\")++|(?>`[^`]*+`)++"
    rf"|{QUOTED}|{VARIABLE}|{IDENTIFIER_CHARACTER}++|\|\||\S)",
    re.DOTALL | re.ASCII,
)


class ConstantOperand(NamedTuple):
    """A SQL function argument that consists only of literals and bound parameters.

    It has the total size of the literals and the numbers of the parameters, so its size is known
    before the statement runs.
    """

    literal_bytes: int
    parameters: tuple[int, ...]


class FunctionArgumentLimits(NamedTuple):
    """The limits that keep each SQL function call in one statement from running too long.

    They bound the sizes of values and patterns, and name the built-in functions that must be
    replaced with linear-time versions.
    """

    max_value_bytes: int = MAX_VALUE_BYTES
    max_pattern_bytes: int = SHORT_PATTERN_BYTES
    replaced_functions: frozenset[str] = frozenset()  # built-in functions to replace
    literal_bytes: int = 0  # of the longest literal in a view
    # Replaces ``max_value_bytes`` if the statement uses an FTS5 table.
    max_full_text_value_bytes: int = MAX_VALUE_BYTES

    def merge(self, other: FunctionArgumentLimits) -> FunctionArgumentLimits:
        """Return the limits for a statement that needs both these limits and ``other``."""
        if other is DEFAULT_LIMITS:
            return self
        return FunctionArgumentLimits(
            min(self.max_value_bytes, other.max_value_bytes),
            max(self.max_pattern_bytes, other.max_pattern_bytes),
            self.replaced_functions | other.replaced_functions,
            max(self.literal_bytes, other.literal_bytes),
            min(self.max_full_text_value_bytes, other.max_full_text_value_bytes),
        )

    def explain_error(self, message: str) -> str:
        """Extend a SQLite "too big" or "too complex" error message with the limit and a remedy.

        Messages of errors that this statement's size limits did not cause are returned unchanged.
        """
        if message == "string or blob too big" and self.max_value_bytes < MAX_VALUE_BYTES:
            return (
                f"{message}: values and rows are limited to {self.max_value_bytes} bytes in a statement with a "
                "long or computed pattern, full-text query, JSON patch or polygon. Bind a shorter one as a "
                "parameter"
            )
        if message == "LIKE or GLOB pattern too complex":
            limit_bytes = self.max_pattern_bytes
            return f"{message}: the limit for this statement is {limit_bytes} bytes. Bind the pattern as a parameter"
        return message


DEFAULT_LIMITS: Final = FunctionArgumentLimits()


class CostlyCalls:
    """The calls in one SQL text that can take quadratic time, such as LIKE and instr().

    Their run time is the product of two argument sizes.
    """

    __slots__ = ("_calls", "_names")

    def __init__(self, sql: str) -> None:
        # None: the argument is computed.
        self._calls: set[tuple[str, ConstantOperand | None]] = set()
        self._names: dict[int, str] = {}
        tokens = tokenize(sql)
        numbering = ParameterNumbering()
        numbers = array("q", (numbering.add(word) if _is_bound(word) else 0 for word in tokens))
        for name, start, is_operator in _arguments(tokens):
            self._calls.add((name, _operand(tokens, start, numbers, is_operator=is_operator)))
        for _, operand in self._calls:
            for number in operand.parameters if operand else ():
                self._names[number] = numbering.names.get(number, "?")[1:]

    @classmethod
    def find_in(cls, sql: str) -> CostlyCalls | None:
        """Find the calls in ``sql`` that can take quadratic time, such as LIKE and instr().

        Returns None if there are no such calls.
        """
        lowered = sql.lower()
        for stem in _STEMS:
            if stem in lowered:
                calls = cls(sql)
                return calls if calls._calls else None
        return None

    def limits_for(self, parameters: Any = ()) -> FunctionArgumentLimits:
        """Return the limits on value sizes that keep the statement's SQL function calls fast.

        The limits depend on the statement's bound ``parameters``, such as the length of a LIKE
        pattern.
        """
        allowance = DEFAULT_LIMITS
        for name, operand in self._calls:
            size_bytes = None if operand is None else self._size(operand, parameters)
            allowance = allowance.merge(_limits_for_call(name, size_bytes))
        return allowance

    def _size(self, operand: ConstantOperand, parameters: Any) -> int:
        size_bytes = operand.literal_bytes
        for number in operand.parameters:
            if isinstance(parameters, Mapping):
                size_bytes += value_size_bytes(parameters.get(self._names[number]))
            elif 0 < number <= len(parameters):
                size_bytes += value_size_bytes(parameters[number - 1])
        return size_bytes


def _limits_for_call(name: str, size_bytes: int | None) -> FunctionArgumentLimits:
    """Return the limits that keep one call of the SQL function ``name`` from running too long.

    ``size_bytes`` is the size of its pattern, search string or similar argument, or None if that
    argument is computed at run time.
    """
    if name in _REPLACEABLE:
        if size_bytes is not None and size_bytes <= _REPLACEABLE[name]:
            return DEFAULT_LIMITS
        return FunctionArgumentLimits(replaced_functions=frozenset((name,)))
    if name in _PATTERNS:
        pattern_bytes = _COMPUTED_PATTERN_BYTES if size_bytes is None else size_bytes
        pattern_bytes = min(pattern_bytes, MAX_PATTERN_BYTES)
        if pattern_bytes <= SHORT_PATTERN_BYTES:
            return DEFAULT_LIMITS
        return FunctionArgumentLimits(_PATTERN_PRODUCT // pattern_bytes, pattern_bytes)
    if name == _MATCH:
        if size_bytes is None:
            return FunctionArgumentLimits(max_full_text_value_bytes=_COMPUTED_QUERY_BYTES)
        is_short = size_bytes <= _FULL_TEXT_QUERY_BYTES
        return DEFAULT_LIMITS if is_short else FunctionArgumentLimits(max_full_text_value_bytes=_FULL_TEXT_QUERY_BYTES)
    product = _PATCH_PRODUCT if name in _PATCHES else _SHAPE_BYTES**2
    value_bytes = isqrt(product) if size_bytes is None else product // max(1, size_bytes)
    return DEFAULT_LIMITS if value_bytes >= MAX_VALUE_BYTES else FunctionArgumentLimits(value_bytes)


def value_size_bytes(value: Any) -> int:
    """Return the size in bytes of a bound value as SQLite's text or blob."""
    if isinstance(value, str):
        return len(value) if value.isascii() else len(value.encode(errors="replace"))
    return len(value) if isinstance(value, bytes) else _NUMBER_BYTES


def longest_token_bytes(sql: str) -> int:
    """Return an upper bound for the size in bytes of any literal in ``sql``: its longest token."""
    return max(map(value_size_bytes, tokenize(sql)), default=0)


def tokenize(sql: str) -> list[str]:
    """Split ``sql`` into tokens as SQLite does, omitting whitespace and comments."""
    return intern_strings(found[1] for found in TOKEN_PATTERN.finditer(sql) if found[1])


def _is_bound(word: str) -> bool:
    return word[0] in "?:@$#"


def _arguments(tokens: Sequence[str]) -> Iterable[tuple[str, int, bool]]:
    """Yield each call in ``tokens`` of a SQL function that can take quadratic time.

    Each item has the function's name, the token position of its pattern or similar argument, and
    whether the function is an operator (LIKE, GLOB or MATCH).
    """
    open_calls: list[str] = []  # for each open parenthesis: the call that awaits its first comma
    name = ""
    for at, word in enumerate(tokens):
        if word == "(":
            open_calls.append("" if name in _OPERATORS else name)
        elif word == ")":
            del open_calls[-1:]
        elif word == "," and open_calls and open_calls[-1]:
            yield open_calls[-1], at + 1, False
            open_calls[-1] = ""
        name = word.strip('"`[]').lower() if len(word) < 20 else ""
        if name not in _COSTLY:
            name = ""
        elif name in _OPERATORS and _is_operator(tokens, at):
            yield name, at + 1, True  # the pattern follows an operator, and is the first argument


def _is_operator(tokens: Sequence[str], at: int) -> bool:
    """Return whether the word LIKE, GLOB or MATCH at token position ``at`` may be an operator.

    Returns False only if the word is certainly the name of a table or a column.
    """
    before = tokens[at - 1].lower() if at else ","
    after = tokens[at + 1] if at + 1 < len(tokens) else ","
    if before in ("into", "table", "exists", "references", ".") or after in (",", ")", "=", ";"):
        return False
    if after == "(":
        return True
    return tokens[at].isalpha() and before not in _BEFORE_NAME


def _operand(tokens: Sequence[str], start: int, numbers: Sequence[int], *, is_operator: bool) -> ConstantOperand | None:
    """Parse the function argument at token ``start``, to determine its size before it runs.

    Returns None unless the argument consists of literals and bound parameters.
    """
    size_bytes, parameters, depth, expects_term = 0, [], 0, True
    window = [*tokens[start : start + _MAX_OPERAND_TOKENS + 1], ";", ";"]
    for at, word in enumerate(window[:_MAX_OPERAND_TOKENS]):
        if word == "(" and expects_term:
            depth += 1
        elif expects_term and window[at + 1] == "(" and word.lower() in _TRANSPARENT:
            continue
        elif expects_term:
            expects_term = False
            if _is_bound(word):
                parameters.append(numbers[start + at])
            elif word[-1] == "'" or word.lower() == "null":
                size_bytes += value_size_bytes(word) - 2
            elif word.isascii() and word.isdigit():
                size_bytes += max(4, len(word))
            else:
                return None
        elif word == "," and depth == 1 and is_operator and window[0] == "(":
            return ConstantOperand(size_bytes, tuple(parameters))  # like(pattern, text)
        elif word == "||" or (word == "," and depth):
            expects_term = True
        elif word == ")" and depth:
            depth -= 1
        else:
            continues = word.lower() in ("collate", "-", ".")
            is_end = word in (",", ")") or (is_operator and not continues)
            return ConstantOperand(size_bytes, tuple(parameters)) if is_end and not depth else None
    return None


class SchemaFunctionCosts:
    """The size limits that statements need because the schema calls potentially slow functions.

    For example, a view, trigger or index may use LIKE with a long pattern.
    """

    def __init__(
        self, objects: Iterable[tuple[str, str, str, str]], earlier: SchemaFunctionCosts | None = None
    ) -> None:
        """Find the calls in a schema that can take quadratic time, and derive limits from them.

        ``objects`` has the type, name, table and SQL of each table, index, view and trigger.
        Definitions that were already in the ``earlier`` schema are not analyzed again.
        """
        known = {} if earlier is None else earlier.limits_by_text_hash
        self.limits_by_text_hash: dict[int, FunctionArgumentLimits] = {}
        self._by_name: dict[str, FunctionArgumentLimits] = {}
        self._of_tables = DEFAULT_LIMITS
        self.replaced_functions: frozenset[str] = frozenset()  # built-in functions to replace
        self._fts5_tables: set[str] = set()
        self.fts3_fts4_tables: set[str] = set()
        for kind, name, table, sql in objects:
            if kind == "table" and (fts := _FTS_MODULE.search(sql)):
                (self._fts5_tables if fts[1] == "5" else self.fts3_fts4_tables).add(name.lower())
            allowance = self.limits_by_text_hash[hash(sql)] = known.get(hash(sql)) or _limits_for_definition(sql)
            if allowance is DEFAULT_LIMITS:
                continue
            self.replaced_functions |= allowance.replaced_functions
            key = (table if kind == "index" else name).lower()
            self._by_name[key] = allowance.merge(self._by_name.get(key, DEFAULT_LIMITS))
            if kind in ("table", "index"):
                self._of_tables = self._of_tables.merge(allowance)

    def __bool__(self) -> bool:
        return bool(self._by_name or self._fts5_tables)

    def limits_for(
        self, own: FunctionArgumentLimits, names: Collection[str], *, any_table: bool
    ) -> FunctionArgumentLimits:
        """Return the limits on value sizes for a statement, given the schema objects that it uses.

        A table, view or trigger needs such limits if its definition calls a slow SQL function.
        ``names`` are the objects that the statement uses, and their limits are merged with the
        statement's ``own``. With ``any_table``, the limits of all tables apply.
        """
        allowance = own.merge(self._of_tables) if any_table else own
        for name in names:
            allowance = allowance.merge(self._by_name.get(name, DEFAULT_LIMITS))
        if allowance is DEFAULT_LIMITS or self._fts5_tables.isdisjoint(names):
            return allowance
        return allowance.merge(FunctionArgumentLimits(allowance.max_full_text_value_bytes))


def _limits_for_definition(sql: str) -> FunctionArgumentLimits:
    calls = CostlyCalls.find_in(sql)
    allowance = DEFAULT_LIMITS if calls is None else calls.limits_for()
    if len(sql) > _LONG_TEXT_BYTES:
        return allowance.merge(FunctionArgumentLimits(literal_bytes=longest_token_bytes(sql)))
    return allowance


def schema_text_bytes(connection: Any) -> int:
    """Return the total size of the schema's SQL text in bytes, including comments."""
    query = f"SELECT total(octet_length(sql) + octet_length(name)) FROM {schema_source(connection)}"  # noqa: S608
    return int(connection.execute(query).fetchall()[0][0])


def possibly_costly_schema_objects(connection: Any) -> Iterable[tuple[str, str, str, str]]:
    """Yield type, name, table and SQL of the schema objects that may be expensive to evaluate.

    These may have slow function calls, long literals or deep nesting. Invalid UTF-8 in the
    definitions is replaced.
    """
    for row in connection.execute(_SCHEMA_OBJECTS.format(schema_source(connection))):
        kind, name, table, sql = ((part or b"").decode(errors="replace") for part in row)
        yield kind.lower(), name, table, sql
