"""Searches with the syntax and results of Python's ``re``, in linear time.

Django's SQLite backend calls ``re.search``, which can take unbounded time and memory. Here, Python
only parses the pattern and defines its character classes. RE2 then runs a translation that lists
the code points of each class. A search that RE2 cannot express is refused.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from re import _parser  # type: ignore[attr-defined]  # no public API returns the syntax tree
from sys import maxunicode
from typing import Any, Final, NamedTuple

MAX_TEXT_BYTES: Final = 1 << 20  # a search cannot be interrupted, but it releases the GIL
_MAX_PATTERN_BYTES: Final = 64 << 10
_PATTERN_MEMORY_BYTES: Final = 1 << 20
_MAX_CACHED_PATTERNS: Final = 16  # compiled patterns
_MAX_SEARCH_STEPS: Final = 1 << 30  # RE2 may run each of its instructions for each byte
_MAX_TRANSLATION_STEPS: Final = 1 << 21  # characters that are written or case-folded
_CASE_FOLDING_STEPS: Final = 500  # the cost of one class, apart from its members
_CASED_END: Final = 0x20000  # only the first two planes have letters with case
_UNICODE_END: Final = maxunicode + 1
_NOTHING: Final = r"[^\x00-\x{10ffff}]"
_NON_ASCII_WORD: Final = re.compile(r"[^\W\x00-\x7f]")
_LONG_CHARACTER: Final = re.compile(r"[^\x00-\u07ff]")  # three or four bytes in UTF-8
_POSIX_CLASS: Final = re.compile(
    r"(?<!\\)\[:\^?(alnum|alpha|ascii|blank|cntrl|digit|graph|lower|print|punct|space|upper|word|xdigit):\]"
)
_ESCAPE_BY_CATEGORY: Final = {
    "CATEGORY_DIGIT": r"\d",
    "CATEGORY_SPACE": r"\s",
    "CATEGORY_WORD": r"\w",
    "CATEGORY_NOT_DIGIT": r"\D",
    "CATEGORY_NOT_SPACE": r"\S",
    "CATEGORY_NOT_WORD": r"\W",
}

_Node = tuple[Any, Any]  # an operator of Python's syntax tree, and its argument
_Span = tuple[int, int]  # code points, without the end


class _TextTraits(NamedTuple):
    """The properties of a text on which the translation of a pattern depends."""

    is_empty: bool
    alphabet_end: int  # above each code point of the text
    has_non_ascii_word: bool
    ends_with_newline: bool


def search(pattern: str, text: str) -> bool:
    """Return whether ``re.search`` finds ``pattern`` in ``text``.

    Raises ValueError if the pattern is invalid, if RE2 cannot give Python's result, or if a limit is exceeded.
    """
    data = text.encode()
    if len(data) > MAX_TEXT_BYTES:
        raise ValueError(f"the text has {len(data)} bytes, but REGEXP accepts at most {MAX_TEXT_BYTES}")
    if len(pattern.encode()) > _MAX_PATTERN_BYTES:
        raise ValueError(f"the pattern is longer than {_MAX_PATTERN_BYTES} bytes")
    has_non_ascii_word = not text.isascii() and _NON_ASCII_WORD.search(text) is not None
    compiled = _compile(pattern, _TextTraits(not text, _alphabet_end(text), has_non_ascii_word, text.endswith("\n")))
    if compiled.programsize * len(data) > _MAX_SEARCH_STEPS:
        raise ValueError(f"the pattern is too complex for a text of {len(data)} bytes")
    return compiled.search(data) is not None


def _alphabet_end(text: str) -> int:
    r"""Return where classes may be cut off for this text. All of ``\w`` takes 1,400 of RE2's instructions."""
    if text.isascii():
        return 0x80
    return _UNICODE_END if _LONG_CHARACTER.search(text) else 0x800


@lru_cache(_MAX_CACHED_PATTERNS)
def _compile(pattern: str, traits: _TextTraits) -> Any:
    try:
        import re2
    except ImportError:
        raise ValueError("REGEXP needs the package google-re2 on the server: pip install google-re2") from None
    translation = _Translator(traits).translate(pattern)
    re2.purge()  # clear re2's own cache
    options = re2.Options()
    options.max_mem, options.log_errors = _PATTERN_MEMORY_BYTES, False
    try:
        return re2.compile(translation.encode(), options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace").partition(":")[0]  # the rest quotes the translation
        raise ValueError(f"RE2 cannot run this pattern ({reason}): use lower counts in {{m,n}}, or + instead") from None


class _Translator:
    """Translates one pattern to RE2's syntax, for texts with the given traits."""

    def __init__(self, traits: _TextTraits) -> None:
        self._traits = traits
        self._steps = 0
        self._prefix = ""
        self._classes: dict[tuple[tuple[_Node, ...], int], str] = {}

    def translate(self, pattern: str) -> str:
        if posix := _POSIX_CLASS.search(pattern):  # Python would read it as a list of letters
            raise ValueError(rf"{posix[0]} is not a class in Python's syntax: use \w, \d, \s or a range such as a-z")
        try:
            tree = _parser.parse(pattern)
            translation = self._sequence(tree, tree.state.flags, is_last=True)
        except re.error as error:
            raise ValueError(f"invalid pattern: {error}. Use the syntax of Python's re") from None
        except RecursionError:
            raise ValueError("the pattern is nested too deeply") from None
        return self._prefix + translation

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > _MAX_TRANSLATION_STEPS:
            raise ValueError("the pattern has too many character classes")

    def _sequence(self, nodes: Sequence[_Node], flags: int, *, is_last: bool) -> str:
        """Translate consecutive nodes. ``is_last`` means that the whole pattern ends with them."""
        return "".join(
            self._node(node, flags, is_last=is_last and at == len(nodes)) for at, node in enumerate(nodes, 1)
        )

    def _node(self, node: _Node, flags: int, *, is_last: bool) -> str:
        match node[0].name, node[1]:
            case "LITERAL", _:
                return self._class((node,), flags)
            case "NOT_LITERAL", code:
                return self._class(((_parser.NEGATE, None), (_parser.LITERAL, code)), flags)
            case "IN", members:
                return self._class(tuple(members), flags)
            case "ANY", _:
                return "(?s:.)" if flags & re.DOTALL else "."
            case "AT", position:
                return self._assertion(position.name, flags, is_last=is_last)
            case "BRANCH", (_, branches):
                return f"(?:{'|'.join(self._sequence(branch, flags, is_last=is_last) for branch in branches)})"
            case "SUBPATTERN", (_, added, removed, body):
                inherited = flags & ~re.ASCII if added & re.UNICODE else flags
                return self._sequence(body, (inherited | added) & ~removed, is_last=is_last)
            case "MAX_REPEAT" | "MIN_REPEAT", (least, most, body):  # greed does not decide whether there is a match
                repeated = self._sequence(body, flags, is_last=is_last and most <= 1)
                return f"(?:{repeated}){{{least},{'' if most == _parser.MAXREPEAT else most}}}"
        raise ValueError("RE2 has no lookahead, lookbehind, backreferences, atomic groups or possessive quantifiers")

    def _assertion(self, position: str, flags: int, *, is_last: bool) -> str:
        match position:
            case "AT_BEGINNING" if flags & re.MULTILINE:
                return "(?m:^)"
            case "AT_END" if flags & re.MULTILINE:
                return "(?m:$)"
            case "AT_BEGINNING" | "AT_BEGINNING_STRING":
                return r"\A"
            case "AT_END" if self._traits.ends_with_newline:
                if not is_last:  # the translation consumes the newline
                    raise ValueError(r"$ must end the pattern if a text ends with a newline: use \Z or (?m)")
                return r"\n?\z"
            case "AT_END" | "AT_END_STRING":
                return r"\z"
        return self._word_boundary(flags, is_negated=position == "AT_NON_BOUNDARY")

    def _word_boundary(self, flags: int, *, is_negated: bool) -> str:
        if self._traits.has_non_ascii_word and not flags & re.ASCII:
            raise ValueError(
                r"\b and \B cannot search a text with non-ASCII letters or digits: "
                r"write (^|\W) before a word, and (\W|$) after it"
            )
        if not is_negated:
            return r"\b"
        self._prefix = r"\A(?s:.)*"  # otherwise RE2 also tries between the bytes of one character
        return _NOTHING if self._traits.is_empty and not re.search(r"\B", "") else r"\B"  # it matches since Python 3.14

    def _class(self, members: tuple[_Node, ...], flags: int) -> str:
        if (members, flags) not in self._classes:
            edges = [min(edge, self._traits.alphabet_end) for edge in sorted(self._edges(members, flags))]
            spans = [(start, stop) for start, stop in zip(edges[::2], edges[1::2], strict=True) if start < stop]
            listed = "".join(rf"\x{{{start:x}}}-\x{{{stop - 1:x}}}" for start, stop in spans)
            self._classes[members, flags] = f"[{listed}]" if listed else _NOTHING
        self._spend(len(self._classes[members, flags]))
        return self._classes[members, flags]

    def _edges(self, members: tuple[_Node, ...], flags: int) -> set[int]:
        """Return the code points at which membership in a class changes."""
        source, spans, edges = "", list[_Span](), set[int]()
        for operator, argument in members:
            if operator.name == "NEGATE":
                source, edges = "^", {0, _UNICODE_END}
            elif operator.name == "CATEGORY":
                source += _ESCAPE_BY_CATEGORY[argument.name]
                spans += _category_spans(_ESCAPE_BY_CATEGORY[argument.name], flags & re.ASCII)
            else:
                first, last = argument if operator.name == "RANGE" else (argument, argument)
                source += rf"\U{first:08x}" + (rf"-\U{last:08x}" if operator.name == "RANGE" else "")
                spans.append((first, last + 1))
                self._spend(min(last - first, 0xFFFF) if flags & re.IGNORECASE else 0)  # re folds each member
        self._spend(len(spans))
        edges ^= _edges_of_union(spans)
        if flags & re.IGNORECASE:
            self._spend(_CASE_FOLDING_STEPS)
            for code in _changed_by_ignoring_case(f"[{source}]", flags & re.ASCII):
                edges ^= {code, code + 1}
        return edges


def _edges_of_union(spans: Iterable[_Span]) -> set[int]:
    edges: list[int] = []
    for start, stop in sorted(spans):
        if edges and start <= edges[-1]:
            edges[-1] = max(edges[-1], stop)
        else:
            edges += start, stop
    return set(edges)


@cache
def _category_spans(escape: str, flags: int) -> list[_Span]:
    characters = array("I", range(_UNICODE_END)).tobytes().decode("utf-32", "surrogatepass")
    return [found.span() for found in re.finditer(f"{escape}+", characters, flags)]


@cache
def _cased_characters() -> str:
    return "".join(char for char in map(chr, range(_CASED_END)) if char.lower() != char or char.upper() != char)


def _changed_by_ignoring_case(source: str, flags: int) -> Iterable[int]:
    """Return the code points that enter or leave a class under IGNORECASE. RE2 folds Turkish letters differently."""
    exact, folded = (set(re.findall(source, _cased_characters(), flags | case)) for case in (0, re.IGNORECASE))
    return map(ord, exact ^ folded)
