"""The documents stay short, and tests run the commands of the operator's five pages."""

from __future__ import annotations

import re

import pytest

from harness import REPOSITORY
from tests.docs.pages import DOCS, code_blocks

# Words are counted as `wc -w` does, including code and the borders of tables.
MAX_WORDS_BY_PAGE = {
    "k3s.md": 1100,
    "k3s-operations.md": 1000,
    "upgrading.md": 800,
    "backup.md": 900,
    "disaster-recovery.md": 1100,
}
MAX_WORDS_BY_PATTERN = {
    "docs/*.md": 85_500,
    "dqlite_py/**/DESIGN.md": 47_500,
    "CONTRIBUTING.md": 1130,
}


@pytest.mark.parametrize("pattern", MAX_WORDS_BY_PATTERN)
def test_a_group_of_documents_stays_within_its_budget(pattern: str) -> None:
    """Before you raise a budget, delete what another page or a docstring already says."""
    words = sum(len(file.read_text().split()) for file in REPOSITORY.glob(pattern))
    assert 0 < words <= MAX_WORDS_BY_PATTERN[pattern]


@pytest.mark.parametrize("name", MAX_WORDS_BY_PAGE)
def test_an_operators_page_stays_within_its_budget(name: str) -> None:
    """Move an exception to the detailed page of its subject, and link to it."""
    assert len((DOCS / name).read_text().split()) <= MAX_WORDS_BY_PAGE[name]


def test_the_readme_is_a_first_screen_that_links_to_the_five_pages() -> None:
    text = (REPOSITORY / "README.md").read_text()
    links = re.findall(r"\]\(([^)]*)\)", text)
    assert len(text.split()) <= 600
    assert len(links) <= 35
    assert {f"docs/{name}" for name in MAX_WORDS_BY_PAGE} <= {*links}


@pytest.mark.parametrize("name", MAX_WORDS_BY_PAGE)
def test_a_test_with_systemd_names_each_command_that_needs_an_installation(name: str) -> None:
    """Those tests are long, so this one notices early if a page and its tests have drifted apart."""
    page, source = (
        DOCS / name,
        "".join(file.read_text() for file in (REPOSITORY / "tests/admin/installer").glob("*.py")),
    )
    headings = [one for one in re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE) if f'"{one}"' in source]
    named = {block for heading in headings for block in code_blocks(page, heading) if "k3s" in block.words}
    procedures = re.findall(r'follow\("([\w-]+)"', source)
    unrun = [block for block in code_blocks(page) if "unrun" in block.words and block not in named]
    assert [block.location for block in unrun if block.option_value("service") not in procedures] == []
