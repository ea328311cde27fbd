"""REGEXP gives the result of Python's ``re``, or an error."""

from __future__ import annotations

import random
import re
from sys import maxunicode

import pytest

from dqlite_py.sql.engine import regexp
from tests.kit.requirements import require_module

# Letters with irregular case, digits of other scripts, unusual spaces, a combining accent and an emoji.
ALPHABET = (
    "abiksIKS_1 -.\n\r\v\x1c\0áÁßẞİ\u0131\u017f\u212a\u03c3ςΣµǅ\u0663²中€\xa0\x85\u2028\u0301\U00010400\U00010428😀"
)
CATEGORIES = [r"\w", r"\W", r"\d", r"\D", r"\s", r"\S"]
ASSERTIONS = ["^", "$", "$", r"\A", r"\Z", r"\b", r"\B"]
QUANTIFIERS = ["", "", "", "*", "+", "?", "*?", "{2}", "{,2}", "{1,}"]


@pytest.fixture(autouse=True)
def _re2() -> None:
    require_module("re2")


def random_member(rng: random.Random, letters: list[str]) -> str:
    first, last = sorted(rng.choices(letters, k=2))
    return rng.choice([rng.choice(CATEGORIES), re.escape(first), f"{re.escape(first)}-{re.escape(last)}"])


def random_pattern(rng: random.Random, letters: list[str], depth: int = 0) -> str:
    pattern = ""
    for _ in range(rng.randint(1, 3)):
        atoms = [re.escape(rng.choice(letters)), rng.choice([*CATEGORIES, "."])]
        members = "".join(random_member(rng, letters) for _ in range(rng.randint(1, 2)))
        atoms.append(f"[{rng.choice(['', '^'])}{members}]")
        if depth < 2 and rng.random() < 0.3:
            branches = "|".join(random_pattern(rng, letters, depth + 1) for _ in range(rng.randint(1, 2)))
            atoms = [f"({rng.choice(['', '?:', '?i:', '?-i:', '?s:', '?m:'])}{branches})"]
        pattern += rng.choice(ASSERTIONS) if rng.random() < 0.25 else rng.choice(atoms) + rng.choice(QUANTIFIERS)
    return pattern


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(4))
def test_random_searches_agree_with_python(seed: int) -> None:
    rng, results = random.Random(seed), list[bool]()
    for _ in range(80):
        letters = [*rng.sample(ALPHABET, 4), "\n"]
        pattern = rng.choice(["", "", "(?i)", "(?i)", "(?m)", "(?s)", "(?a)", "(?ai)"]) + random_pattern(rng, letters)
        for _ in range(10):
            text = "".join(rng.choices([*letters, *"".join(letters).swapcase()], k=rng.randrange(5)))
            try:
                results.append(regexp.search(pattern, text))
            except ValueError as refusal:
                is_boundary = r"\b and \B" in str(refusal) and not text.isascii()
                assert is_boundary or ("$" in str(refusal) and text.endswith("\n")), (pattern, text)
            else:
                assert results[-1] == bool(re.search(pattern, text)), (pattern, text)
    assert min(results.count(True), results.count(False)) > 150


@pytest.mark.extended
@pytest.mark.parametrize("source", [*CATEGORIES, r"(?i:[^\W\d])", "(?i:[a-z])", "(?i:[^а-я])", r"(?a:\s)"])
def test_a_class_agrees_with_python_on_every_character(source: str) -> None:
    everything = "".join(map(chr, [*range(0xD800), *range(0xE000, maxunicode + 1)]))
    for start in range(0, len(everything), 50_000):
        text = everything[start : start + 50_000]
        assert regexp.search(rf"\A{source}*\Z", "".join(re.findall(source, text)))
        assert not regexp.search(source, re.sub(source, "", text))


@pytest.mark.parametrize(
    ("pattern", "text"),
    [
        (r"^\w+$", "Málaga"),
        (r"^\w{1,300}$", "Málaga"),
        (r"^\w{1,40}$", "中文"),
        (r"^\w{1,1000}$", "Malaga"),
        (r"(a$|b)?c$", "c"),
        (r"(x|a$)", "a\n"),
        (r"a$", "a\n\n"),
        (r"a\Z", "a\n"),
        (r"\B", "a€b"),
        (r"\B", ""),
        (r"\bb\b", "a€b"),
        (r"(?a)\bb\b", "áb"),
        (r"(?a)x(?u:\w)", "xá"),
        (r"(?i)istanbul", "İSTANBUL"),
        (r"(?x) a \N{EURO SIGN} # comment", "a€"),
    ],
)
def test_a_search_agrees_with_python(pattern: str, text: str) -> None:
    assert regexp.search(pattern, text) == bool(re.search(pattern, text))


@pytest.mark.parametrize(
    ("pattern", "text", "reason"),
    [
        (r"\bM", "Málaga", r"(^|\W)"),
        (r"a$\n", "a\n", r"\Z"),
        (r"(a)\1", "aa", "backreferences"),
        (r"a*+", "a", "possessive"),
        (r"[[:alpha:]]", "a", "[:alpha:]"),
        (r"\pL", "a", r"\p at position 0. Use the syntax of Python's re"),
        (r"a{1001}", "a", "{m,n}"),
        (r"\w{500}", "中", "{m,n}"),
        pytest.param("(" * 5000 + ")" * 5000, "a", "nested", id="nesting"),
        pytest.param(r"\w" * 1000, "中", "classes", id="long translation"),
        pytest.param(
            "(?i)[" + "".join(f"{chr(code)}-\uffff" for code in range(256, 999)) + "]", "a", "classes", id="folding"
        ),
    ],
)
def test_a_search_that_re2_cannot_run_is_refused(pattern: str, text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=re.escape(reason)):
        regexp.search(pattern, text)
