"""Parser for BEGIN, COMMIT, ROLLBACK and savepoint statements.

The driver and the HTTP API execute these statements themselves, so they must parse them exactly as
SQLite does.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final, Literal, NamedTuple

from dqlite_py import sqltext

ControlVerb = Literal["BEGIN", "COMMIT", "ROLLBACK", "SAVEPOINT", "RELEASE", "ROLLBACK TO"]

_MAX_CONTROL_WORDS: Final = 8
TRANSACTION_CONTROL_START: Final = sqltext.statement_pattern(r"(?:begin|commit|end|rollback|savepoint|release)\b")
# To SQLite, a dollar sign and every character beyond ASCII are parts of a word.
_WORD: Final = r"[\w$\x80-\U0010ffff]"
# The grammar applies to a statement's tokens, joined by NUL.
_NAME: Final = rf"""(?:(?![0-9$]){_WORD}+|"[^\0]*"|'[^\0]*'|`[^\0]*`|\[[^\0]*\])"""
_TRANSACTION: Final = rf"(?:\0transaction(?:\0(?!to\b){_NAME})?)?"
_SYNTAX: Final[dict[ControlVerb, str]] = {
    "BEGIN": rf"begin(?:\0(?:deferred|immediate|exclusive))?{_TRANSACTION}()",
    "COMMIT": rf"(?:commit|end){_TRANSACTION}()",
    "ROLLBACK": rf"rollback{_TRANSACTION}()",
    "SAVEPOINT": rf"savepoint\0({_NAME})",
    "RELEASE": rf"release(?:\0savepoint)?\0({_NAME})",
    "ROLLBACK TO": rf"rollback{_TRANSACTION}\0to(?:\0savepoint)?\0({_NAME})",
}
_GRAMMAR: Final = {verb: re.compile(syntax, re.IGNORECASE) for verb, syntax in _SYNTAX.items()}
TOKEN: Final = re.compile(
    rf"(?P<numbered>\?\d*)|(?P<named>[:@$]{_WORD}+)|(?![\s\ufeff]){_WORD}+|{sqltext.TOKEN.pattern}", re.DOTALL
)


class TransactionControl(NamedTuple):
    """A statement that begins or ends a transaction or a savepoint."""

    verb: ControlVerb
    savepoint: str  # without quotes; empty if the statement names none

    @property
    def savepoint_key(self) -> str:
        """The savepoint's name in the case-insensitive form by which SQLite looks it up."""
        return sqltext.fold_case(self.savepoint)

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


def parse_transaction_control(sql: str) -> TransactionControl | None:
    """Parse a BEGIN, COMMIT, ROLLBACK, SAVEPOINT or RELEASE statement.

    Return None for any other statement, and for a syntax error.
    """
    if not TRANSACTION_CONTROL_START.match(sql):
        return None
    tokens = (token.group() for token in TOKEN.finditer(sql))
    words = (token for token in tokens if not sqltext.is_whitespace_or_comment(token))
    text = "\0".join(islice(words, _MAX_CONTROL_WORDS)).removesuffix("\0;")
    for verb, grammar in _GRAMMAR.items():
        if parsed := grammar.fullmatch(text):
            return TransactionControl(verb, _unquote(parsed[1]))
    return None


def _unquote(name: str) -> str:
    if name.startswith(("'", '"', "`")):
        return name[1:-1].replace(name[0] * 2, name[0])
    return name[1:-1] if name.startswith("[") else name
