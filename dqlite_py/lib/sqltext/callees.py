"""The names of functions and collations, and those that have a special meaning for servers."""

from __future__ import annotations

from typing import Final, NamedTuple


class Callee(NamedTuple):
    """A function or a collation. Aggregates and window functions count as functions."""

    kind: str  # "function" or "collation"
    name: str  # in lower case


BUILT_IN_COLLATIONS: Final = frozenset((Callee("collation", "nocase"), Callee("collation", "rtrim")))
# A server's own statements depend on these, and it cannot run them outside of their connection.
IRREPLACEABLE: Final = frozenset(
    (Callee("collation", "binary"), *(Callee("function", name) for name in ("count", "max", "min", "sum")))
)
