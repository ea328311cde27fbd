"""Every error text with which the server can refuse a call, extracted from its source code.

The texts come from the table of error codes, from the places that raise ``GrpcError``, and from the
reasons inside successful responses. "…" stands for a part that varies with the call.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dqlite_py.api.error_codes import INTERNAL_STATUS, STATUS_BY_ERROR, Code
from dqlite_py.sql.feed import NotKept
from dqlite_py.watch import stream

PRODUCT: Final = Path(__file__).resolve().parents[2] / "dqlite_py"
OPEN: Final = "…"
IN_ANSWER: Final = "(answer)"  # in place of a code: the call itself succeeds
# Raised with a code and a text, or with a reason that the gateway reports as INVALID_ARGUMENT.
_REFUSED, _MALFORMED = "GrpcError", "MalformedJson"
_ASK_OTHERS: Final = {PRODUCT / "http" / "grpc" / "client.py"}  # reports other servers' errors


@dataclass(frozen=True, slots=True, order=True)
class Text:
    """The name of a status code, and the error text that comes with it."""

    code: str
    text: str

    def fits(self, code: str, text: str) -> bool:
        """Return whether a status that a client received matches this text."""
        pattern = ".*".join(map(re.escape, self.text.split(OPEN)))
        return self.code == code and re.fullmatch(pattern, text, re.DOTALL) is not None


_ELSEWHERE: Final = (
    Text(Code.RESOURCE_EXHAUSTED.name, "the body is larger than … bytes"),  # http.web.BodyTooLarge
    Text(IN_ANSWER, stream.EMPTY_RANGE_CANCEL_REASON),
    Text(IN_ANSWER, stream.DUPLICATE_ID_CANCEL_REASON),
    Text(IN_ANSWER, stream.COMPACTED_CANCEL_REASON),
    Text(IN_ANSWER, stream.TOO_MANY_WATCHERS_CANCEL_REASON),
    Text(IN_ANSWER, "rpc error: code = PermissionDenied desc = etcdserver: permission denied"),
    Text(IN_ANSWER, "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"),
    Text(IN_ANSWER, "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"),
    Text(IN_ANSWER, "memberID:… alarm:… "),
    Text(IN_ANSWER, "etcdserver: no leader"),
)
# Suffixes that are appended to the table's text for an error.
_CONTINUED: Final = {NotKept: f", then follow from {OPEN}"}


def tabled() -> list[Text]:
    """Return the distinct texts in the table of error codes."""
    table = [
        Text(code.name, text + _CONTINUED.get(error, ""))
        for error, (code, text) in STATUS_BY_ERROR.items()
    ]
    return list(dict.fromkeys([*table, Text(INTERNAL_STATUS[0].name, INTERNAL_STATUS[1])]))


def texts() -> list[Text]:
    """Return all distinct texts: first those of the table, then the others in source order."""
    sources = sorted(set(PRODUCT.rglob("*.py")) - _ASK_OTHERS)
    written = [text for path in sources for text in written_in(path)]
    return list(dict.fromkeys([*tabled(), *written, *_ELSEWHERE]))


def written_in(path: Path) -> Iterator[Text]:
    """Yield the error texts that a source file passes to ``GrpcError`` or ``MalformedJson``."""
    source = path.read_text()
    if _REFUSED not in source and _MALFORMED not in source:
        return
    tree = ast.parse(source)
    values = {
        (node.lineno, node.targets[0].id): node.value
        for node in ast.walk(tree)
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name)
    }
    for node in ast.walk(tree):
        match node:
            case ast.Call(
                func=ast.Name(id="GrpcError"), args=[ast.Attribute(attr=code), text], lineno=line
            ):
                found = Text(code, _wording(text, values, line))
            case ast.Call(
                func=ast.Name(id="MalformedJson"), keywords=[ast.keyword(value=text)], lineno=line
            ):
                found = Text(Code.INVALID_ARGUMENT.name, _wording(text, values, line))
            case _:
                continue
        if found.text != OPEN:
            yield found


def _wording(node: ast.expr, values: dict[tuple[int, str], ast.expr], line: int) -> str:
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(_wording(part, values, line) for part in parts)
        case ast.FormattedValue(value=value):
            return _wording(value, values, line)
        case ast.Name(id=name):
            before = [at for at, named in values if named == name and at <= line]
            return _wording(values[max(before), name], values, max(before) - 1) if before else OPEN
    return OPEN
