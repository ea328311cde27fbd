"""The rules of the house that no linter knows."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from re import _parser

import pytest

pytestmark = pytest.mark.extended  # these rules concern the sources, not the behaviour of the product

ROOT = Path(__file__).resolve().parent.parent
FUNCTION_MAX_LINES = 50
BANNED_NAMES = {"utils", "util", "helpers", "helper", "manager", "common", "base", "misc"}
NAMED_BY_OTHERS = {"dqlite_py/django/base.py"}  # where Django looks for a backend
SELF_EVIDENT = {"cli", "lib", "pb"}
MAX_DIRECTORIES = {"dqlite_py": 15, "tests": 24}
TEXT_SUFFIXES = {".py", ".pyi", ".md", ".toml", ".proto", ".txt", ".sh", ".json", ""}
# Spelt in pieces so that this file does not find itself.
MACHINE_PATHS = tuple("/" + name + "/" for name in ("work", "root", "home", "Users"))


def sources(*folders: str) -> dict[str, str]:
    return {
        str(path.relative_to(ROOT)): path.read_text()
        for folder in folders
        for path in sorted((ROOT / folder).rglob("*.py"))
        if not path.name.endswith("_pb2.py")
    }


@cache
def parsed() -> dict[str, ast.Module]:
    everything = sources("dqlite_py", "tests", "bench", "proto", "jepsen", "harness")
    return {path: ast.parse(text) for path, text in everything.items()}


@pytest.fixture(scope="module", autouse=True)
def _release_syntax_trees() -> Iterator[None]:
    """Keep later garbage collections from scanning the syntax trees of the whole project."""
    yield
    parsed.cache_clear()


def test_functions_are_short() -> None:
    """Docstrings and comments do not count, so the limit never discourages an explanation."""
    too_long = []
    for path, tree in parsed().items():
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                length = (node.end_lineno or 0) - node.lineno + 1
                if length >= FUNCTION_MAX_LINES and _code_lines(path, node) >= FUNCTION_MAX_LINES:
                    too_long.append(f"{path}: {node.name}: {length} lines")
    assert too_long == []


def _code_lines(path: str, function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    lines = (ROOT / path).read_text().split("\n")[function.lineno - 1 : function.end_lineno]
    first = function.body[0]
    docstring_lines = first.end_lineno - first.lineno + 1 if _is_docstring(first) else 0
    return sum(not line.lstrip().startswith("#") for line in lines) - docstring_lines


def test_names_come_from_the_field() -> None:
    paths = parsed().keys() - NAMED_BY_OTHERS
    names = {path: {*Path(path).with_suffix("").parts} for path in sorted(paths)}
    assert [path for path, parts in names.items() if BANNED_NAMES & parts] == []


def test_annotations_are_lazy() -> None:
    code = {path: [node for node in tree.body if not _is_docstring(node)] for path, tree in parsed().items()}
    assert [path for path, nodes in code.items() if nodes and not _is_lazy(nodes[0])] == []


def test_nothing_is_left_for_later_and_every_task_has_an_owner() -> None:
    forbidden = re.compile(
        r"\b(TODO|FIXME|XXX)\b|NotImplementedError|asyncio\.create_task\("
        r"|^\s*(import|from) (pickle|marshal|shelve|dill)\b",
        re.MULTILINE,
    )
    found = {path: forbidden.search(text) for path, text in sources("dqlite_py").items()}
    assert {path: match[0] for path, match in found.items() if match} == {}


def test_no_path_of_the_developers_machine_is_written_down() -> None:
    folders = ("dqlite_py", "tests", "bench", "proto", "docs", ".ci", "jepsen", "harness")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_file()]
    files += [path for path in ROOT.iterdir() if path.is_file()]
    found = []
    for path in files:
        if path.suffix not in TEXT_SUFFIXES or "__pycache__" in path.parts or path.name == ".git":
            continue
        text = path.read_text(errors="replace")
        # A path starts at a word's beginning: `client/home/x` is none.
        found += [
            f"{path.relative_to(ROOT)}: {name}"
            for name in MACHINE_PATHS
            if re.search(rf"(?<![\w.}}\])]){name}\w", text)
        ]
    assert found == []


def test_a_package_says_its_design() -> None:
    packages = {path.parent.name for path in (ROOT / "dqlite_py").glob("*/__init__.py")}
    designed = {path.parent.name for path in (ROOT / "dqlite_py").glob("*/DESIGN.md")}
    assert packages - designed == SELF_EVIDENT


@pytest.mark.parametrize("top", MAX_DIRECTORIES)
def test_the_top_level_stays_small(top: str) -> None:
    directories = [path for path in (ROOT / top).iterdir() if path.is_dir() and any(path.glob("*.*[!c]"))]
    assert len(directories) <= MAX_DIRECTORIES[top]


def _is_lazy(node: ast.stmt) -> bool:
    return isinstance(node, ast.ImportFrom) and node.module == "__future__"


def _is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def test_no_two_test_modules_have_one_name() -> None:
    names = Counter(Path(path).name for path in parsed() if "/test_" in path)
    assert [name for name, times in names.items() if times > 1] == []


def test_shared_code_is_not_imported_from_test_modules() -> None:
    """``import *`` is allowed, because it runs a module's tests again with other fixtures."""
    imported = [
        (path, f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name)
        for path, tree in parsed().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
        if alias.name != "*"
    ]
    assert [(path, name) for path, name in imported if name.startswith("tests.") and ".test_" in name] == []


def _has_fragile_repeat(item) -> bool:
    """Return whether a parsed pattern repeats, possessively, something that can fail halfway."""
    if isinstance(item, tuple) and item and item[0] is _parser.POSSESSIVE_REPEAT:
        body = item[1][2]
        if body[0][0] is not _parser.ATOMIC_GROUP and body.getwidth() != (1, 1):
            return True
    is_nested = isinstance(item, tuple | list | _parser.SubPattern)
    return is_nested and any(map(_has_fragile_repeat, item))


def test_groups_under_possessive_quantifiers_are_atomic() -> None:
    """Python before 3.11.5, such as Debian 12's, matches the others wrongly."""
    patterns = [
        value.pattern
        for path, text in sources("dqlite_py").items()
        if re.search(r"[)}][*+?]\+", text)
        for value in vars(import_module(path.removesuffix(".py").replace("/", "."))).values()
        if isinstance(value, re.Pattern)
    ]
    assert patterns
    assert _has_fragile_repeat(_parser.parse("x(?:ab?c)*+"))
    assert [text for text in patterns if _has_fragile_repeat(_parser.parse(text))] == []
