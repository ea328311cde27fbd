"""Lexical analysis of SQL text: tokens, statement boundaries, statement types and quoting.

Sessions, the command line and the server share this package. It parses only the statements that a
session executes itself, and leaves the rest of the grammar to SQLite. Tests compare it with SQLite
on generated spellings.
"""

from __future__ import annotations

from dqlite_py.lib.sqltext.analysis import DML_VERBS, INSERT_VERBS, MAX_CACHED_SQL_CHARS, READ_VERBS, Analysis, analyze
from dqlite_py.lib.sqltext.extensions import EXTENSION_VERSION_FUNCTION, extension_name
from dqlite_py.lib.sqltext.lexer import fold_case, quote_identifier, token_texts, tokens, unquote
from dqlite_py.lib.sqltext.pragmas import Pragma
from dqlite_py.lib.sqltext.splitting import is_complete, is_empty, split_statements, statement_end
from dqlite_py.lib.sqltext.transaction_control import CONTROL_VERBS, TransactionControl

__all__ = [
    "CONTROL_VERBS", "DML_VERBS", "EXTENSION_VERSION_FUNCTION", "INSERT_VERBS", "MAX_CACHED_SQL_CHARS", "READ_VERBS",
    "Analysis", "Pragma", "TransactionControl", "analyze", "extension_name", "fold_case", "is_complete", "is_empty",
    "quote_identifier", "split_statements", "statement_end", "token_texts", "tokens", "unquote",
]  # fmt: skip
