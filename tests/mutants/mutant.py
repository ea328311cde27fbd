"""The definition of a mutant, and the search for its location in a source tree.

A location is identified by the enclosing definition and by the code to replace, which is compared
as a syntax tree. Neither the file nor the formatting matters, so code can move without losing its
mutants.
"""

from __future__ import annotations

import ast
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

SOURCES: Final = "dqlite_py"


class NotApplicable(Exception):
    """The code that a mutant replaces does not occur exactly once."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """One realistic mistake in one place.

    ``within`` names the enclosing function, class or constant, qualified as far as is needed to be
    unique: ``Log.append``, or ``journal.log.Log.append``. ``old`` and ``new`` are an expression or
    statements; the empty string means no statements. ``slip`` explains how a developer might make
    the mistake, and ``breaks`` names the guarantee that it violates. ``chosen_from`` records
    whether the mutant was chosen from the design alone, before any test was read, or from the code.
    ``likely`` names the tests to try first; the suites of the mutated package follow.
    """

    name: str
    within: str
    old: str
    new: str
    slip: str
    breaks: str
    chosen_from: Literal["design", "code"]
    likely: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class MutatedFile:
    """A mutated source file: its path relative to the package directory, and its full text."""

    file: str
    text: str

    @property
    def suites(self) -> tuple[str, ...]:
        """The directories or patterns of the tests for this file's package, most relevant first."""
        return _SUITES.get("/".join(self.file.split("/")[:2])) or _SUITES.get(self.file.partition("/")[0], ())


class Sources:
    """The sources of a tree, read once."""

    def __init__(self, tree: Path) -> None:
        package = tree / SOURCES
        self._texts: dict[str, str] = {}
        self._files_by_name: dict[str, list[str]] = {}
        for path in sorted(package.rglob("*.py")):
            file = str(path.relative_to(package))
            if not file.startswith("pb/"):
                self._texts[file] = path.read_text()
                names = {name.rpartition(".")[2] for name, _ in self._definitions(file)}
                for name in names:
                    self._files_by_name.setdefault(name, []).append(file)

    def broken_by(self, mutant: Mutant) -> MutatedFile:
        """Return the source file with the mutant applied. Raises NotApplicable."""
        replacing = _Replacer(mutant.old, mutant.new)
        found: dict[str, ast.AST] = {}
        for file in self._files_by_name.get(mutant.within.rpartition(".")[2], ()):
            definitions = list(self._definitions(file))
            before = replacing.places
            for name, definition in definitions:
                if name.endswith(f".{mutant.within}"):
                    replacing.visit(definition)
            if replacing.places > before:
                found[file] = definitions[0][1]
        if replacing.places != 1:
            raise NotApplicable(f"{mutant.name}: {replacing.places} places to change in {mutant.within}")
        ((file, module),) = found.items()
        return MutatedFile(file, ast.unparse(ast.fix_missing_locations(module)) + "\n")

    def _definitions(self, file: str) -> Iterator[tuple[str, ast.AST]]:
        """Yield the module and each definition in it, with its fully qualified name."""
        module = ast.parse(self._texts[file])
        parts = Path(SOURCES, file).with_suffix("").parts
        yield from _named(module, ".".join(part for part in parts if part != "__init__"))


def _named(node: ast.AST, name: str) -> Iterator[tuple[str, ast.AST]]:
    yield name, node
    for child in ast.iter_child_nodes(node):
        match child:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                yield from _named(child, f"{name}.{child.name}")
            case ast.Assign(targets=[ast.Name(id=constant)]) | ast.AnnAssign(target=ast.Name(id=constant)) if (
                not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            ):
                yield f"{name}.{constant}", child
            case ast.stmt():  # definitions in an `if` or `try` belong to the enclosing scope
                yield from list(_named(child, name))[1:]


class _Replacer(ast.NodeTransformer):
    """Replaces every occurrence of ``old`` with ``new``, and counts the occurrences."""

    def __init__(self, old: str, new: str) -> None:
        self.places = 0
        self._old, self._new = (ast.parse(textwrap.dedent(text)).body for text in (old, new))
        self._wanted = _dumped(self._old)
        match self._old, self._new:
            case [ast.Expr(value=expression)], [ast.Expr(value=instead)]:
                self._expression, self._instead = ast.dump(expression), instead
            case _:
                self._expression = ""

    def visit(self, node: ast.AST) -> ast.AST:
        if self._expression:
            if isinstance(node, ast.expr) and ast.dump(node) == self._expression:
                self.places += 1
                return self._instead
        else:
            for name in ("body", "orelse", "finalbody"):
                block = getattr(node, name, None)
                if isinstance(block, list):
                    self._replace_in(block)
        return self.generic_visit(node)

    def _replace_in(self, block: list[ast.stmt]) -> None:
        length = len(self._old)
        for start in range(len(block) - length + 1):
            if _dumped(block[start : start + length]) == self._wanted:
                self.places += 1
                block[start : start + length] = self._new
                if not block:
                    block.append(ast.Pass())


def _dumped(statements: Sequence[ast.stmt]) -> list[str]:
    return [ast.dump(statement) for statement in statements]


_RULES: Final = "tests/replica/test_replica_[irm]*.py"  # directed; the rest are simulations
_SUITES: Final = {
    "raft": ("tests/raft", _RULES),
    "replica/journal": ("tests/replica/journal", _RULES),
    "lib/seams.py": ("tests/replica/journal", _RULES),
    "vfs": ("tests/vfs", "tests/replica/sqlite", "tests/sql/engine", _RULES),
    "sql/engine": ("tests/replica/sqlite", "tests/sql/engine", "tests/sql/service", _RULES),
    "replica/sqlite": ("tests/replica/sqlite", "tests/sql/engine", "tests/vfs", "tests/etcd/kv", _RULES),
    "replica": (_RULES, "tests/replica", "tests/simulation"),
    "etcd/kv": ("tests/etcd/kv", "tests/etcd/auth", _RULES),
    "etcd/auth": ("tests/etcd/auth",),
    "server/api": ("tests/etcd/auth", "tests/server/api"),
    "etcd/lease": ("tests/etcd/lease",),
    "etcd/concurrency": ("tests/etcd/concurrency",),
    "etcd/watch": ("tests/etcd/watch",),
}
