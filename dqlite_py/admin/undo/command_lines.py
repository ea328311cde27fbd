"""The commands that the output suggests. They use the server and the backups of the running command."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Sequence

from dqlite_py.admin.undo.periods import period_options
from dqlite_py.admin.undo.selection import Selection
from dqlite_py.backup.past.merged_history import Span


class CommandLines:
    """The commands for a history whose last gap is ``gap``. Each ends with ``common_words``."""

    def __init__(self, gap: Span, common_words: Iterable[str]) -> None:
        self._gap = gap
        self._common = "".join(f" {_quote(word)}" for word in common_words)

    def restore(self, selections: Sequence[Selection], period: Span, *, replace: bool, asks: bool = False) -> str:
        """Return the command that undoes a period without a terminal. It is a dry run if it ``asks`` a question."""
        words = *period_options(period, self._gap), *["--replace"] * replace, *["--dry-run"] * asks
        return self._line("restore", selections, words)

    def history(self, selections: Sequence[Selection], *words: str) -> str:
        """Return the command that lists the changes."""
        return self._line("history", selections, words)

    def _line(self, name: str, selections: Sequence[Selection], words: Iterable[str]) -> str:
        has_objects = any(one.is_object for one in selections)
        options = dict.fromkeys(pair for one in selections for pair in one.options(as_object=has_objects))
        own = " ".join(map(_quote, (*(word for pair in options for word in pair), *words)))
        return f"dqlite-py snapshot {name} {own}{self._common}"


def _quote(word: str) -> str:
    if word.isprintable():
        return shlex.quote(word)
    escaped = (chr(one) if chr(one).isascii() and chr(one).isalnum() else rf"\{one:03o}" for one in os.fsencode(word))
    return f"$'{''.join(escaped)}'"
