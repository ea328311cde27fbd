"""The shell's line editor, with completion, syntax highlighting and a persistent history."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable

import click
from prompt_toolkit import PromptSession
from prompt_toolkit.application import run_in_terminal
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.history import FileHistory
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.lexers import PygmentsLexer
from pygments.lexers.sql import SqlLexer

from dqlite_py.lib import sqltext

KEYWORDS = """
    ALTER AND AS ASC BEGIN BETWEEN BY CASE COMMIT CREATE DEFAULT DELETE DESC DISTINCT DROP ELSE END
    EXISTS EXPLAIN FOREIGN FROM GROUP HAVING IN INDEX INSERT INTO IS JOIN KEY LEFT LIKE LIMIT NOT
    NULL ON OR ORDER OVER PARTITION PRIMARY REFERENCES RETURNING ROLLBACK SELECT SET TABLE THEN
    TRIGGER UNION UNIQUE UPDATE VALUES VIEW WHEN WHERE WITH
"""  # fmt: skip
WORD_PATTERN = re.compile(r"[.\w]+")
DOTLESS_COMMAND_PATTERN = re.compile(r"\s*(exit|help|quit)\s*;?\s*", re.IGNORECASE)


def add_missing_dot(text: str) -> str:
    """Turn a bare ``exit``, ``help`` or ``quit`` into its dot command; leave other text as is."""
    match = DOTLESS_COMMAND_PATTERN.fullmatch(text)
    return f".{match[1].lower()}" if match else text


class SqlCompleter(Completer):
    """Completes dot commands at the start of a line, and elsewhere schema names and keywords."""

    def __init__(self, commands: Iterable[str], names: Callable[[], Iterable[str]]) -> None:
        self._commands = sorted(commands)
        self._names = names

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:
        """Yield the completions of the word before the cursor."""
        del complete_event
        begun = document.get_word_before_cursor(pattern=WORD_PATTERN)
        if document.text_before_cursor.startswith(".") and " " not in document.text_before_cursor:
            words: Iterable[str] = self._commands
        else:
            words = [*sorted(self._names()), *KEYWORDS.split()]
        for word in words:
            if word.lower().startswith(begun.lower()):
                yield Completion(word, start_position=-len(begun))


class OptionalHistory(FileHistory):
    """The shell's history file, with errors tolerated.

    If the file cannot be read or written, as on a read-only or full file system, the history is
    kept in memory only.
    """

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self._path = path
        self._is_saved = True

    def load_history_strings(self) -> Iterable[str]:
        """Return the saved statements, newest first; none if the file cannot be read."""
        try:
            return super().load_history_strings()
        except OSError:
            return ()

    def store_string(self, string: str) -> None:
        """Append a statement. After a failure, warn once and keep the history in memory only."""
        if not self._is_saved:
            return
        try:
            os.makedirs(os.path.dirname(self._path), mode=0o700, exist_ok=True)
            os.close(os.open(self._path, os.O_CREAT | os.O_WRONLY, 0o600))  # statements contain data
            super().store_string(string)
        except OSError as error:
            self._is_saved = False
            warning = f"The history is not saved: cannot write {self._path}: {error.strerror}"
            run_in_terminal(lambda: click.echo(warning, err=True))


def create_prompt_session(completer: Completer) -> PromptSession[str]:
    """Return the line editor. Enter submits a complete statement, and otherwise adds a line."""
    keys = KeyBindings()

    @keys.add("enter")
    def _(event: KeyPressEvent) -> None:
        text = add_missing_dot(event.current_buffer.text)
        if text.startswith(".") or sqltext.is_complete(text):
            event.current_buffer.validate_and_handle()
        else:
            event.current_buffer.insert_text("\n")

    return PromptSession(
        history=OptionalHistory(os.path.join(click.get_app_dir("dqlite-py"), "sql_history")),
        completer=completer,
        complete_while_typing=False,
        lexer=PygmentsLexer(SqlLexer),
        key_bindings=keys,
        multiline=True,
    )
