"""The links from the architecture tour into the code name things that exist."""

from __future__ import annotations

import ast
import re
from pathlib import Path

PAGE = Path(__file__).resolve().parents[2] / "docs" / "architecture.md"
CODE_LINK = re.compile(r"\[([^\]]+)\]\(([^)]+\.py)\)")


def is_defined(qualified_name: str, module: Path) -> bool:
    """Return whether the module defines a class or function such as ``Database.execute_batch``."""
    scope: ast.AST | None = ast.parse(module.read_text())
    for name in qualified_name.split("."):
        children = ast.iter_child_nodes(scope)
        scope = next((node for node in children if getattr(node, "name", None) == name), None)
        if scope is None:
            return False
    return True


def test_each_link_into_the_code_names_a_definition_of_its_module() -> None:
    links = CODE_LINK.findall(PAGE.read_text())
    assert len(links) > 40
    stale = [link for link in links if not is_defined(link[0].strip("`"), PAGE.parent / link[1])]
    assert stale == []
