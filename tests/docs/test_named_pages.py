"""The pages that the messages, units and playbooks name exist."""

from __future__ import annotations

import re

import pytest

from harness import REPOSITORY
from tests.docs.pages import anchors

SHIPPED = ("dqlite_py", "deploy", "install.sh")
PAGE_NAME = r"docs/[a-z0-9/-]+\.md(#[a-z0-9-]+)?"
# The sections that messages name in words.
TITLES = [
    ("docs/disaster-recovery.md", "Interrupted commands"),
]


def is_missing(name: str) -> bool:
    path, _, anchor = name.partition("#")
    page = REPOSITORY / path
    return not page.exists() or (bool(anchor) and anchor not in anchors(page))


def test_the_checkout_names_only_pages_that_exist() -> None:
    files = [file for name in SHIPPED for file in (REPOSITORY / name, *(REPOSITORY / name).rglob("*"))]
    texts = [
        file.read_text(errors="replace") for file in files if file.is_file() and file.suffix not in (".md", ".pyc")
    ]
    names = {found[0] for text in texts for found in re.finditer(PAGE_NAME, text)}
    assert "docs/disaster-recovery.md" in names
    assert [*filter(is_missing, names)] == []


@pytest.mark.parametrize(("name", "title"), TITLES)
def test_a_section_that_a_message_names_is_a_heading_or_a_link(name: str, title: str) -> None:
    assert re.search(rf"# {title}\n|\[{title}\]\(", (REPOSITORY / name).read_text())
