"""An upper bound for how deeply SQLite recurses when it compiles a statement.

SQLite limits the depth of each expression that it parses. But it then substitutes subqueries,
views and generated columns into each other without a limit, and recurses through the result with
about 500 bytes of C stack for each level. A stack overflow would end the process.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Final, NamedTuple

from dqlite_py.lib.sqltext.lexer import tokenize

MAX_STATEMENT_DEPTH: Final = 6000
MAX_SCHEMA_DEPTH: Final = 9000
# Triggers and foreign key actions are compiled recursively too, with 1,700 bytes for each level.
# The authorizer is called at least once for each level, and once for each column of an UPDATE.
MAX_NESTED_WRITES: Final = 2100
_MAX_EXPRESSION_DEPTH: Final = 1000  # SQLite's own limit
_COMPOUNDS: Final = frozenset(("union", "except", "intersect"))
_SEPARATORS: Final = _COMPOUNDS | {",", ";"}
# SQLite recurses through the terms of a compound SELECT with about 930 bytes for each. It does the
# same for the rows of a VALUES clause with a window function, and has no limit for their number.
_TERM_DEPTH: Final = 2
_MAY_HAVE_WINDOW: Final = re.compile(r"\)[\s\ufeff]*+(?:over\b|--|/\*)")
# A full-text table compiles and runs a query on its content table, which can be another one.
_VIRTUAL_TABLE_DEPTH: Final = 10
_CONTENT: Final = re.compile(r"content=([^,]*?)(?:,|\)\Z|\Z)")
_NO_QUOTES: Final = str.maketrans("", "", "\"'`[]")
_DEFINES: Final = ("as", "materialized")  # before the body of a CTE or a generated column


def is_too_deep(sql: str) -> bool:
    """Return whether the subqueries of one statement can nest beyond ``MAX_STATEMENT_DEPTH``."""
    if len(sql) <= MAX_STATEMENT_DEPTH:
        return False
    lowered = sql.lower()
    levels = lowered.count("select") + lowered.count("values") + 1
    if "create" in lowered:  # SQLite compiles the generated columns of a new table at once
        levels += lowered.count("as")
    is_flat = levels * _MAX_EXPRESSION_DEPTH <= MAX_STATEMENT_DEPTH
    if is_flat and not ("over" in lowered and _MAY_HAVE_WINDOW.search(lowered)):
        return False
    return _depth(tokenize(lowered)) > MAX_STATEMENT_DEPTH


def has_compound_select(sql: str) -> bool:
    """Return whether a statement has a compound SELECT or a VALUES clause."""
    return not _COMPOUNDS.union(("values",)).isdisjoint(tokenize(sql.lower()))


class _Group:
    """The nesting depth measured so far inside one open parenthesis of a SQL text."""

    __slots__ = ("child_depth", "depth", "is_definition", "operators", "terms")

    def __init__(self, *, is_definition: bool) -> None:
        self.is_definition = is_definition
        self.depth = 0  # of its deepest finished item
        self.operators = self.child_depth = 0  # of its current item
        self.terms = 0  # siblings that SQLite nests internally

    def end_item(self) -> int:
        """Finish one item of a parenthesized SQL list, and return the list's nesting depth so far."""
        own_depth = min(self.operators, _MAX_EXPRESSION_DEPTH)
        self.depth = max(self.depth, own_depth + self.child_depth)
        self.operators = self.child_depth = 0
        return self.depth + self.terms * _TERM_DEPTH


def _depth(tokens: Sequence[str]) -> int:
    """Return an upper bound for how deeply SQLite recurses to compile the lower-case ``tokens``.

    Each token other than a constant may add one level to its expression. Of the items in a
    comma-separated list, only the deepest counts. CTEs and generated columns can refer to each
    other, so their depths add up.
    """
    groups, definitions_depth, previous = [_Group(is_definition=False)], 0, ""
    nests_rows = "over" in tokens and (")", "over") in pairwise(tokens)
    for word in tokens:
        if word == "(":
            groups[-1].terms += nests_rows and previous in (",", "over")
            groups.append(_Group(is_definition=previous in _DEFINES))
        elif word == ")" and len(groups) > 1:
            closed = groups.pop()
            if closed.is_definition:
                definitions_depth += closed.end_item() + 1
            else:
                groups[-1].child_depth = max(groups[-1].child_depth, closed.end_item() + 1)
        elif word in _SEPARATORS:
            groups[-1].end_item()
            groups[-1].terms += word in _COMPOUNDS
        elif word[0] not in "0123456789'?:@$":
            groups[-1].operators += 1
        previous = word
    return definitions_depth + sum(group.end_item() for group in groups)


class _Object(NamedTuple):
    depth: int
    names: frozenset[str]  # the words that may name a view or a table


class SchemaDepthAnalyzer:
    """Bounds the nesting depth of the views and generated columns in a connection's schema."""

    def __init__(self) -> None:
        self._objects: dict[int, _Object] = {}  # by the hash of the text; of the last schema only

    def find_too_deep(self, definitions: Sequence[tuple[str, str, str, str]]) -> frozenset[str]:
        """Return the names of the tables and views that are nested too deeply to be used.

        ``definitions`` has the type, name, table and SQL of the schema's objects. Pass the result
        to ``mentions_any_name``.
        """
        if sum(len(sql) for *_, sql in definitions) <= MAX_SCHEMA_DEPTH:
            return frozenset()
        known, self._objects = self._objects, {}
        objects: dict[str, _Object] = {}
        triggers: list[tuple[str, _Object]] = []
        for kind, name, table, sql in definitions:
            if kind == "index":
                continue
            analyzed = self._objects[hash(sql)] = known.get(hash(sql)) or _analyze(kind, sql)
            if kind == "trigger":
                triggers.append((_key(table), analyzed))
            elif other := objects.get(key := _key(name)):
                objects[key] = _Object(other.depth + analyzed.depth, other.names | analyzed.names)
            else:
                objects[key] = analyzed
        depths = _chain_depths(objects)
        names = frozenset(name for name, depth in depths.items() if depth > MAX_SCHEMA_DEPTH)
        return names.union(
            table
            for table, trigger in triggers
            if trigger.depth > MAX_STATEMENT_DEPTH or not names.isdisjoint(trigger.names)
        )


def mentions_any_name(sql: str, names: AbstractSet[str]) -> bool:
    """Return whether any token of ``sql`` is one of ``names``, ignoring case and quotes."""
    return not names.isdisjoint(map(_key, tokenize(sql)))


def mentions_name(sql: str, name: str) -> bool:
    """Return whether a token of ``sql`` is ``name``, ignoring case and quotes."""
    return _key(name) in _key(sql) and mentions_any_name(sql, {_key(name)})


def _key(name: str) -> str:
    """Return a SQL identifier in lower case and without quotes, for comparing names."""
    return name.lower().translate(_NO_QUOTES)


def _analyze(kind: str, sql: str) -> _Object:
    tokens = tokenize(sql.lower())
    if kind == "table" and tokens[1:2] == ["virtual"]:
        # FTS4 treats an unquoted argument such as content=a-b as one name.
        sources = (_key(match[1].strip()) for match in _CONTENT.finditer(sql.lower()))
        return _Object(_VIRTUAL_TABLE_DEPTH, frozenset((*map(_key, tokens), *sources)))
    return _Object(_depth(tokens), frozenset(() if kind == "table" else map(_key, tokens)))


def _chain_depths(objects: Mapping[str, _Object]) -> dict[str, int]:
    """Return the nesting depth of each table or view, including the objects that it refers to.

    The depth is the largest sum of the objects' own depths along a chain of references. References
    can seem to form cycles, for example when a column is named like a view. A chain may then pass
    through all objects that are in or between cycles, so all their depths are added.
    """
    graph = {name: (objects.keys() & found.names) - {name} for name, found in objects.items() if found.names}
    depths = {name: found.depth for name, found in objects.items()}

    def extend_chains(names: Iterable[str]) -> None:
        for name in names:
            depths[name] += max((depths[other] for other in graph.get(name, ())), default=0)

    below_cycles = _sorted_up_to_cycles(graph)
    extend_chains(below_cycles)
    referrers = {name: set[str]() for name in graph.keys() - below_cycles}
    for name in referrers:
        for other in graph[name] & referrers.keys():
            referrers[other].add(name)
    above_cycles = _sorted_up_to_cycles(referrers)
    cyclic = referrers.keys() - above_cycles
    exits = (depths[other] for name in cyclic for other in graph[name] if other not in cyclic)
    cyclic_depth = sum(depths[name] for name in cyclic) + max(exits, default=0)
    depths.update(dict.fromkeys(cyclic, cyclic_depth))
    extend_chains(reversed(above_cycles))
    return depths


def _sorted_up_to_cycles(graph: Mapping[str, AbstractSet[str]]) -> list[str]:
    """Sort ``graph`` topologically, omitting the nodes from which a cycle can be reached.

    Each node comes after the nodes that it refers to.
    """
    sorter, nodes = TopologicalSorter(graph), list[str]()
    with suppress(CycleError):  # the other nodes never become ready
        sorter.prepare()
    while ready := sorter.get_ready():
        nodes += ready
        sorter.done(*ready)
    return nodes
