"""An upper bound for how deeply SQLite recurses when it compiles a statement.

SQLite limits the depth of each expression that it parses. But it then substitutes subqueries,
views and generated columns into each other without a limit, and recurses through the result with
about 500 bytes of C stack for each level. A stack overflow would end the process.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import Final, NamedTuple

from dqlite_py.sqlite.costs import tokens_of

STATEMENT_DEPTH_MAX: Final = 6000
SCHEMA_DEPTH_MAX: Final = 9000
# Triggers and foreign key actions are compiled recursively too, with 1,700 bytes for each level.
# The authorizer is asked at least once for each level, and once for each column of an UPDATE.
WRITES_MAX: Final = 2100
_EXPRESSION_DEPTH_MAX: Final = 1000  # SQLite's own limit
_SEPARATORS: Final = frozenset((",", ";", "union", "except", "intersect"))
_NO_QUOTES: Final = str.maketrans("", "", "\"'`[]")
_DEFINES: Final = ("as", "materialized")  # before the body of a CTE or a generated column


def is_too_deep(sql: str) -> bool:
    """Return whether the subqueries of one statement can nest beyond ``STATEMENT_DEPTH_MAX``."""
    if len(sql) <= STATEMENT_DEPTH_MAX:
        return False
    lowered = sql.lower()
    levels = lowered.count("select") + lowered.count("values") + 1
    if "create" in lowered:  # SQLite compiles the generated columns of a new table at once
        levels += lowered.count("as")
    return (
        levels * _EXPRESSION_DEPTH_MAX > STATEMENT_DEPTH_MAX
        and _depth(tokens_of(lowered)) > STATEMENT_DEPTH_MAX
    )


class _Group:
    """An open parenthesis."""

    __slots__ = ("child_depth", "depth", "is_definition", "operators")

    def __init__(self, *, is_definition: bool) -> None:
        self.is_definition = is_definition
        self.depth = 0  # of its deepest finished item
        self.operators = self.child_depth = 0  # of its current item

    def end_item(self) -> int:
        """Finish the current item, and return the depth of the group so far."""
        own_depth = min(self.operators, _EXPRESSION_DEPTH_MAX)
        self.depth = max(self.depth, own_depth + self.child_depth)
        self.operators = self.child_depth = 0
        return self.depth


def _depth(tokens: Sequence[str]) -> int:
    """Return the bound for one text in small letters.

    Each token other than a constant may add a level to its item. Items of one list stand side by
    side. Definitions can refer to each other, so their depths add up.
    """
    groups, definitions_depth, previous = [_Group(is_definition=False)], 0, ""
    for word in tokens:
        if word == "(":
            groups.append(_Group(is_definition=previous in _DEFINES))
        elif word == ")" and len(groups) > 1:
            closed = groups.pop()
            if closed.is_definition:
                definitions_depth += closed.end_item() + 1
            else:
                groups[-1].child_depth = max(groups[-1].child_depth, closed.end_item() + 1)
        elif word in _SEPARATORS:
            groups[-1].end_item()
        elif word[0] not in "0123456789'?:@$":
            groups[-1].operators += 1
        previous = word
    return definitions_depth + sum(group.end_item() for group in groups)


class _Object(NamedTuple):
    depth: int
    names: frozenset[str]  # every word of a view, any of which may name a view or a table


class SchemaDepth:
    """The bound for the views and generated columns of one connection's schema."""

    def __init__(self) -> None:
        self._objects: dict[int, _Object] = {}  # by the hash of the text; of the last schema only

    def exceeds(self, definitions: Iterable[tuple[str, str, str]]) -> bool:
        """Return whether a schema is too deep, given the type, name and SQL of its objects."""
        definitions = list(definitions)
        if sum(len(sql) for _, _, sql in definitions) <= SCHEMA_DEPTH_MAX:
            return False
        known, self._objects = self._objects, {}
        objects: dict[str, _Object] = {}
        triggers: list[_Object] = []
        for kind, name, sql in definitions:
            analyzed = self._objects[hash(sql)] = known.get(hash(sql)) or _analyze(kind, sql)
            if kind == "trigger":
                triggers.append(analyzed)
            else:
                key = _key(name)
                other = objects.get(key, _Object(0, frozenset()))
                objects[key] = _Object(other.depth + analyzed.depth, other.names | analyzed.names)
        too_deep_trigger = any(trigger.depth > STATEMENT_DEPTH_MAX for trigger in triggers)
        return too_deep_trigger or _longest_chain(objects) > SCHEMA_DEPTH_MAX


def _key(name: str) -> str:
    """Return a form of a name that is the same however it is quoted."""
    return name.lower().translate(_NO_QUOTES)


def _analyze(kind: str, sql: str) -> _Object:
    tokens = tokens_of(sql.lower())
    return _Object(_depth(tokens), frozenset(map(_key, tokens) if kind == "view" else ()))


def _longest_chain(objects: dict[str, _Object]) -> int:
    """Return the largest sum of depths along references, or the sum of all that are in cycles."""
    graph = {
        name: {word for word in found.names if word in objects} - {name}
        for name, found in objects.items()
    }
    sorter, depths = TopologicalSorter(graph), dict[str, int]()
    with suppress(CycleError):  # what is in a cycle, or refers to one, never becomes ready
        sorter.prepare()
    while ready := sorter.get_ready():
        for name in ready:
            deepest = max((depths[other] for other in graph[name]), default=0)
            depths[name] = objects[name].depth + deepest
        sorter.done(*ready)
    cyclic_depth = sum(found.depth for name, found in objects.items() if name not in depths)
    return max(depths.values(), default=0) + cyclic_depth
