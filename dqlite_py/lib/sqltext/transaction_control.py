"""The parser of BEGIN, COMMIT, ROLLBACK and savepoint statements.

A session executes these statements itself, so it must parse them exactly as SQLite does.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, NamedTuple, get_args

from dqlite_py.lib.sqltext.lexer import fold_case, is_name, unquote

ControlVerb = Literal["BEGIN", "COMMIT", "ROLLBACK", "SAVEPOINT", "RELEASE", "ROLLBACK TO"]
CONTROL_VERBS: Final[frozenset[str]] = frozenset(get_args(ControlVerb))


class TransactionControl(NamedTuple):
    """A statement that begins or ends a transaction or a savepoint."""

    verb: ControlVerb
    savepoint: str = ""  # without quotes
    takes_write_lock: bool = False  # BEGIN IMMEDIATE or BEGIN EXCLUSIVE

    @property
    def savepoint_key(self) -> str:
        """The savepoint's name in the case-insensitive form by which SQLite looks it up."""
        return fold_case(self.savepoint)

    def update_savepoints(self, savepoints: list[str]) -> None:
        """Apply this SAVEPOINT, RELEASE or ROLLBACK TO statement to the list of open savepoints.

        ``savepoints`` holds their case-folded names, oldest first, and is modified in place. Call
        this after the statement has succeeded.
        """
        key = self.savepoint_key
        if self.verb == "SAVEPOINT":
            savepoints.append(key)
            return
        for depth in reversed(range(len(savepoints))):
            if savepoints[depth] == key:
                del savepoints[depth + (self.verb == "ROLLBACK TO") :]
                return


def parse_transaction_control(words: Sequence[str]) -> TransactionControl | None:
    """Parse the tokens of a statement. Return None for a syntax error, a second statement or another verb."""
    match [fold_case(word) for word in words]:
        case ["begin", "deferred" | "immediate" | "exclusive" as mode, *rest] if _is_transaction_clause(rest):
            return TransactionControl("BEGIN", takes_write_lock=mode != "deferred")
        case ["begin", *rest] if _is_transaction_clause(rest):
            return TransactionControl("BEGIN")
        case ["commit" | "end", *rest] if _is_transaction_clause(rest):
            return TransactionControl("COMMIT")
        case ["rollback", *rest] if _is_transaction_clause(rest):
            return TransactionControl("ROLLBACK")
        case ["savepoint", name] if is_name(name):
            return TransactionControl("SAVEPOINT", unquote(words[-1]))
        case ["release", *rest] if _is_savepoint_clause(rest):
            return TransactionControl("RELEASE", unquote(words[-1]))
        case ["rollback", *rest] if "to" in rest:
            at = rest.index("to")
            if _is_transaction_clause(rest[:at]) and _is_savepoint_clause(rest[at + 1 :]):
                return TransactionControl("ROLLBACK TO", unquote(words[-1]))
    return None


def _is_transaction_clause(words: list[str]) -> bool:
    """Return whether the tokens are ``[TRANSACTION [name]]``."""
    return not words or (words[0] == "transaction" and len(words) <= 2 and all(map(is_name, words[1:])))


def _is_savepoint_clause(words: list[str]) -> bool:
    """Return whether the tokens are ``[SAVEPOINT] name``."""
    names = words[1:] if words[:1] == ["savepoint"] else words
    return len(names) == 1 and is_name(names[0])
