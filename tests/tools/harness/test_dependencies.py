"""The harness, the Jepsen tester and the benchmarks depend on each other in one direction only."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from harness import REPOSITORY

FORBIDDEN = {
    # `make jepsen` installs no development packages.
    "harness": {"tests", "jepsen", "bench", "pytest"},
    "jepsen": {"tests", "bench", "pytest"},
    "bench": {"tests", "jepsen", "pytest"},
}
TESTS_PATH = re.compile(r"tests($|[./]\S*$)")


def dependencies(source: str) -> Iterator[str]:
    """Yield the top-level packages that a module imports, and ``tests`` for each path into it."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module.partition(".")[0]
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and TESTS_PATH.match(node.value):
            yield "tests"


@pytest.mark.parametrize("package", FORBIDDEN)
def test_a_tool_has_no_forbidden_dependency(package: str) -> None:
    paths = sorted((REPOSITORY / package).rglob("*.py"))
    assert paths
    found = {str(path): FORBIDDEN[package].intersection(dependencies(path.read_text())) for path in paths}
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "source", ["import tests.kit", "def f():\n from tests.kit import x", "ROOT / 'tests'", "run('-m', 'tests.kit')"]
)
def test_each_form_of_dependency_is_detected(source: str) -> None:
    assert "tests" in dependencies(source)
