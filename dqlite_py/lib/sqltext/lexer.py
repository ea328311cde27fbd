"""SQLite's tokens, and the quoting and comparison of names."""

from __future__ import annotations

import re
import string
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Final

# To SQLite, a dollar sign and every character beyond ASCII are parts of a word.
# A digit, a letter, "_", "$", or anything but ASCII. A range of all such characters takes milliseconds to compile.
IDENTIFIER_CHARACTER: Final = r"[^\x00-\x23%-/:-@\[-^`{-\x7f]"
WHITE_SPACE: Final = " \t\n\f\r"
_SPACE: Final = rf"[{WHITE_SPACE}][{WHITE_SPACE}\v]*+|\ufeff"
COMMENT: Final = r"--[^\n]*+|/\*.*?(?:\*/|\Z)"
# A doubled quote ends one match and begins the next.
QUOTED: Final = r"""'[^']*+'?|"[^"]*+"?|`[^`]*+`?|\[[^\]]*+\]?"""
_WHOLE_QUOTED: Final = r"""(?>'[^']*+'?)++|(?>"[^"]*+"?)++|(?>`[^`]*+`?)++|\[[^\]]*+\]?"""
# A group under a possessive quantifier must be atomic: before Python 3.11.5, an iteration that
# fails halfway otherwise keeps the characters that it consumed.
SPACE_OR_COMMENT: Final = f"(?>{_SPACE}|{COMMENT})"
SPACES_AND_COMMENTS: Final = f"{SPACE_OR_COMMENT}*+"
EMPTY_STATEMENTS: Final = f"(?>{_SPACE}|{COMMENT}|;)*+"
# A token is white space, a comment, a string, a quoted name, a word, or any other single character.
TOKEN: Final = re.compile(f"{SPACE_OR_COMMENT}|{_WHOLE_QUOTED}|{IDENTIFIER_CHARACTER}++|.", re.DOTALL)
NUMBER: Final = (
    rf"(?>0[xX][0-9a-fA-F]++|(?>[0-9]++\.?[0-9]*+|\.[0-9]++)(?>[eE][-+]?[0-9]++)?)(?!{IDENTIFIER_CHARACTER})"
)
VARIABLE: Final = rf"\?[0-9]*+|[:@$#](?>::)*+{IDENTIFIER_CHARACTER}(?>{IDENTIFIER_CHARACTER}|::)*+(?:\([^\t-\r )]*+\))?"
# Unlike in TOKEN, a blob, a parameter and the operator || are one token each.
TOKEN_PATTERN: Final = re.compile(
    rf"(?:{COMMENT}|\ufeff)|(?P<token>(?>[xX]?'[^']*+')++|(?>\"[^\"]*+\")++|(?>`[^`]*+`)++"
    rf"|{QUOTED}|{VARIABLE}|{IDENTIFIER_CHARACTER}++|\|\||\S)",
    re.DOTALL | re.ASCII,
)

_NEXT_TOKEN: Final = re.compile(
    rf"{SPACES_AND_COMMENTS}(;{EMPTY_STATEMENTS}\Z|{NUMBER}|{_WHOLE_QUOTED}|{IDENTIFIER_CHARACTER}++|==|.|\Z)",
    re.DOTALL,
)
_BEFORE_STATEMENT: Final = re.compile(EMPTY_STATEMENTS, re.DOTALL)
_NAME: Final = re.compile(
    rf"""(?![0-9$]){IDENTIFIER_CHARACTER}++|(?>'[^'\0]*+')++|(?>"[^"\0]*+")++|(?>`[^`\0]*+`)++|\[[^\]\0]*+\]"""
)
# The keywords that SQLite does not accept as an unquoted name.
_RESERVED_WORDS: Final = frozenset(
    (
        "add", "all", "alter", "and", "as", "autoincrement", "between", "case", "check", "collate", "commit",
        "constraint", "create", "default", "deferrable", "delete", "distinct", "drop", "else", "escape", "except",
        "exists", "foreign", "from", "group", "having", "in", "index", "insert", "intersect", "into", "is", "isnull",
        "join", "limit", "not", "nothing", "notnull", "null", "on", "or", "order", "primary", "references",
        "returning", "select", "set", "table", "then", "to", "transaction", "union", "unique", "update", "using",
        "values", "when", "where",
    )
)  # fmt: skip
_ASCII_LOWER: Final = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


def fold_case(name: str) -> str:
    """Convert only the ASCII letters of ``name`` to lower case, as SQLite does to compare names."""
    return name.translate(_ASCII_LOWER)


def any_case(text: str) -> str:
    """Return a GLOB pattern that ignores the case of its letters. Unlike LIKE, no pragma of a client changes it."""
    return "".join(f"[{one.lower()}{one.upper()}]" if one in string.ascii_letters else one for one in text)


def quote_identifier(name: str) -> str:
    """Return a table, column or other name as a double-quoted SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def unquote(token: str) -> str:
    """Return the name or the text that a token stands for."""
    quote = token[0]
    if quote == "[":
        return token[1:-1]
    return token[1:-1].replace(quote * 2, quote) if quote in "\"'`" else token


def is_name(token: str) -> bool:
    """Return whether SQLite accepts a token as the name of a savepoint, a pragma or a schema."""
    return _NAME.fullmatch(token) is not None and fold_case(token) not in _RESERVED_WORDS


def is_whitespace_or_comment(token: str) -> bool:
    """Return whether SQLite ignores a token: white space, a comment or a byte order mark."""
    return token[0] in WHITE_SPACE or token.startswith(("--", "/*", "\ufeff"))


def tokens(sql: str) -> Iterator[re.Match[str]]:
    """Yield a match for each token of ``sql``, except for white space and comments."""
    for token in TOKEN.finditer(sql):
        if not is_whitespace_or_comment(token.group()):
            yield token


def token_texts(sql: str) -> Iterator[str]:
    """Return the text of each token of ``sql``, except for white space and comments."""
    return (token.group() for token in tokens(sql))


def tokenize(sql: str) -> list[str]:
    """Split ``sql`` into tokens as SQLite does, omitting white space and comments.

    Equal tokens are one object, because a statement can have millions of them.
    """
    known: dict[str, str] = {}
    return [known.setdefault(token, token) for found in TOKEN_PATTERN.finditer(sql) if (token := found[1])]


def leading_tokens(sql: str, count: int) -> list[str]:
    """Return at most ``count`` tokens from the start of ``sql``. A number or ``==`` is one token.

    Semicolons before the first statement and at the end of the text are omitted.
    """
    before = _BEFORE_STATEMENT.match(sql)
    assert before is not None, "the pattern matches an empty text"
    found = islice(_NEXT_TOKEN.finditer(sql, before.end()), count)
    return [token[1] for token in takewhile(_is_in_statement, found)]


def _is_in_statement(token: re.Match[str]) -> bool:
    return token.end() < len(token.string) or token[1][:1] not in {"", ";"}
