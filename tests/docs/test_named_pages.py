"""The pages that the messages, units and playbooks of any release name still lead somewhere."""

from __future__ import annotations

import re
import subprocess

import pytest

from harness import REPOSITORY, released
from tests.docs.pages import anchors
from tests.kit.requirements import require_program

SHIPPED = ("dqlite_py", "deploy", "install.sh", "onefile")
PAGE_NAME = r"docs/[a-z0-9/-]+\.md(#[a-z0-9-]+)?"
# Releases name these former pages only in comments and module docstrings, which no program prints.
NEVER_PRINTED = {"docs/audit-log.md", "docs/certificates.md", "docs/changes.md"}
# The sections that messages of any release name in words.
TITLES = [
    ("docs/recovery.md", "A damaged page"),
    ("docs/disaster-recovery.md", "Wrong orders and returning machines"),
    ("docs/disaster-recovery.md", "Interrupted commands"),
]


def is_missing(name: str) -> bool:
    path, _, anchor = name.partition("#")
    page = REPOSITORY / path
    return not page.exists() or (bool(anchor) and anchor not in anchors(page))


def test_the_checkout_names_only_pages_that_exist_and_have_not_moved() -> None:
    files = [file for name in SHIPPED for file in (REPOSITORY / name, *(REPOSITORY / name).rglob("*"))]
    texts = [
        file.read_text(errors="replace") for file in files if file.is_file() and file.suffix not in (".md", ".pyc")
    ]
    names = {found[0] for text in texts for found in re.finditer(PAGE_NAME, text)}
    assert "docs/disaster-recovery.md" in names
    assert [*filter(is_missing, names)] == []
    assert [name for name in names if (REPOSITORY / name.partition("#")[0]).read_text().startswith("# Moved")] == []


@pytest.mark.parametrize("commit", released.COMMITS)
def test_the_pages_that_a_release_names_still_exist(commit: str) -> None:
    """If you merge such a page into another, leave a file with the title "Moved" and a link."""
    command = [require_program("git", "git"), "grep", "-ohIE", PAGE_NAME, commit, "--", *SHIPPED, ":!*.md"]
    found = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    if found.returncode != 0:
        raise released.NotInClone(f"cannot search the released commit {commit}: {found.stderr}")
    assert [*filter(is_missing, {*found.stdout.split()} - NEVER_PRINTED)] == []


@pytest.mark.parametrize(("name", "title"), TITLES)
def test_a_section_that_a_message_names_is_a_heading_or_a_link(name: str, title: str) -> None:
    assert re.search(rf"# {title}\n|\[{title}\]\(", (REPOSITORY / name).read_text())
