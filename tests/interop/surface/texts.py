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

from dqlite_py.etcd.watch import stream
from dqlite_py.server.api.error_codes import INTERNAL_STATUS, STATUS_BY_ERROR, Code
from dqlite_py.sql.service.feed import NotKept
from dqlite_py.sql.webhooks.refusals import InvalidWebhook

PRODUCT: Final = Path(__file__).resolve().parents[3] / "dqlite_py"
WILDCARD: Final = "…"
IN_RESPONSE: Final = "(answer)"  # in place of a code: the call itself succeeds
# Raised with a code and a text, or with a reason that the gateway reports as INVALID_ARGUMENT.
_REFUSED, _MALFORMED = "GrpcError", "MalformedJson"
_CLIENT_SOURCES: Final = {PRODUCT / "http" / "grpc" / "client.py"}  # reports other servers' errors


@dataclass(frozen=True, slots=True, order=True)
class ErrorText:
    """The name of a status code, and the error text that comes with it."""

    code: str
    text: str

    def matches(self, code: str, text: str) -> bool:
        """Return whether a status that a client received matches this text."""
        pattern = ".*".join(map(re.escape, self.text.split(WILDCARD)))
        return self.code in (code, WILDCARD) and re.fullmatch(pattern, text, re.DOTALL) is not None


_ELSEWHERE: Final = (
    ErrorText(Code.RESOURCE_EXHAUSTED.name, "the body is larger than … bytes"),  # http.web.BodyTooLarge
    ErrorText(IN_RESPONSE, stream.EMPTY_RANGE_CANCEL_REASON),
    ErrorText(IN_RESPONSE, stream.DUPLICATE_ID_CANCEL_REASON),
    ErrorText(IN_RESPONSE, stream.COMPACTED_CANCEL_REASON),
    ErrorText(IN_RESPONSE, stream.TOO_MANY_WATCHERS_CANCEL_REASON),
    ErrorText(IN_RESPONSE, "rpc error: code = PermissionDenied desc = etcdserver: permission denied"),
    ErrorText(IN_RESPONSE, "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"),
    ErrorText(IN_RESPONSE, "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"),
    ErrorText(IN_RESPONSE, "memberID:… alarm:… "),
    ErrorText(IN_RESPONSE, "etcdserver: no leader"),
)
# Suffixes that are appended to the table's text for an error.
_CONTINUED: Final = {NotKept: f", then follow from {WILDCARD}", InvalidWebhook: f": {WILDCARD}"}


def texts_from_table() -> list[ErrorText]:
    """Return the distinct texts in the table of error codes."""
    table = [ErrorText(code.name, text + _CONTINUED.get(error, "")) for error, (code, text) in STATUS_BY_ERROR.items()]
    return list(dict.fromkeys([*table, ErrorText(INTERNAL_STATUS[0].name, INTERNAL_STATUS[1])]))


def texts() -> list[ErrorText]:
    """Return all distinct texts: first those of the table, then the others in source order."""
    sources = sorted(set(PRODUCT.rglob("*.py")) - _CLIENT_SOURCES)
    written = [text for path in sources for text in texts_in_source(path)]
    return list(dict.fromkeys([*texts_from_table(), *written, *_ELSEWHERE]))


def texts_in_source(path: Path) -> Iterator[ErrorText]:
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
            case ast.Call(func=ast.Name(id="GrpcError"), args=[ast.Attribute(attr=code), text], lineno=line):
                # In ``GrpcError(failed.code, ...)``, the code varies with the call.
                found = ErrorText(WILDCARD if code == "code" else code, _wording(text, values, line))
            case ast.Call(func=ast.Name(id="MalformedJson"), keywords=[ast.keyword(value=text)], lineno=line):
                found = ErrorText(Code.INVALID_ARGUMENT.name, _wording(text, values, line))
            case _:
                continue
        if found.text != WILDCARD:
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
            return _wording(values[max(before), name], values, max(before) - 1) if before else WILDCARD
    return WILDCARD
