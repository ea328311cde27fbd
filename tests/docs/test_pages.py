"""The code blocks of the documentation run as written, and its links resolve.

``DOCS_PAGES=sql.md,backup.md`` runs the code blocks of these pages only.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from dqlite_py.lib.config.sources import flag_names
from harness import REPOSITORY
from harness.machines import Machines
from tests.docs.pages import DOCS, PAGE_REQUIREMENTS, RUNNER_BY_LANGUAGE, CodeBlock, PageRunner, anchors, code_blocks
from tests.kit.requirements import not_applicable, require_program, requires

MACHINES = 4
DEBIAN_PACKAGES = {"age-keygen": "age", "go": "golang", "java": "default-jdk", "node": "nodejs"}
# Pages that have their own test module, because their commands need special setup.
PAGES_WITH_OWN_TESTS = {
    "tls.md",
    "django.md",
    "k3s.md",
    "kubernetes.md",
    "migration.md",
    "installation.md",
    "upgrading.md",
}


def select_pages(names: str) -> list[Path]:
    """Return the pages with these comma-separated file names, or all pages if there are none.

    Raises ValueError if a name is neither README.md nor that of a page in ``docs/``.
    """
    pages = [REPOSITORY / "README.md", *sorted(DOCS.glob("*.md"))]
    wanted = {name.strip() for name in names.split(",")} - {""}
    if unknown := wanted - {page.name for page in pages}:
        raise ValueError(f"DOCS_PAGES names unknown pages: {', '.join(sorted(unknown))}")
    return [page for page in pages if not wanted or page.name in wanted]


PAGES = [
    page
    for page in select_pages(os.environ.get("DOCS_PAGES", ""))
    if page.name not in PAGES_WITH_OWN_TESTS
    and any(block.language in RUNNER_BY_LANGUAGE for block in code_blocks(page))
]


def starts_or_ends_servers(page: Path) -> bool:
    return any({"server", "alone"} & {*block.words} for block in code_blocks(page))


ISOLATED_PAGES = [page for page in PAGES if starts_or_ends_servers(page)]
SHARED_PAGES = [page for page in PAGES if page not in ISOLATED_PAGES]


@pytest.fixture
def typist(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[PageRunner]:
    requires(*PAGE_REQUIREMENTS)
    with Machines(MACHINES, tmp_path) as machines:
        yield PageRunner(machines, runs_long_blocks=bool(request.config.getoption("--long")))


@pytest.mark.process
def test_pages_about_a_running_cluster_do_what_they_say(typist: PageRunner) -> None:
    if not SHARED_PAGES:
        not_applicable("DOCS_PAGES names no page that uses the shared cluster")
    typist.start_cluster()
    for page in SHARED_PAGES:
        typist.run_page(page)


@pytest.mark.process
@pytest.mark.parametrize("page", ISOLATED_PAGES, ids=lambda page: page.name)
def test_a_page_that_starts_servers_does_what_it_says(typist: PageRunner, page: Path) -> None:
    first = next(block for block in code_blocks(page) if {"server", "alone"} & {*block.words})
    if 1 not in first.machines or "alone" in first.words:
        typist.start_cluster()
    typist.run_page(page)


@pytest.mark.parametrize(
    "block",
    [
        pytest.param(block, id=block.location, marks=[pytest.mark.long] * ("long" in block.words))
        for page in sorted(DOCS.glob("*.md"))
        for block in code_blocks(page)
        if block.option_value("needs")
    ],
)
def test_an_optional_block_has_its_program(block: CodeBlock) -> None:
    """The tests above leave out a block whose program is missing; this one reports the skip."""
    name = block.option_value("needs")
    require_program(name, DEBIAN_PACKAGES.get(name, name))


def test_pages_can_be_selected_by_name() -> None:
    assert select_pages("sql.md, backup.md") == [DOCS / "backup.md", DOCS / "sql.md"]
    assert {*select_pages("")} == {REPOSITORY / "README.md", *DOCS.glob("*.md")}
    with pytest.raises(ValueError, match=r"missing\.md"):
        select_pages("sql.md,missing.md")


def test_the_settings_page_names_only_existing_flags() -> None:
    settings, _ = (DOCS / "configuration.md").read_text().split("\n## Command line\n")
    named = re.findall(r"`--([a-z-]+)", settings)
    assert named
    assert {*named} <= {"check-config", "config-file", *flag_names()}


def test_no_link_is_broken() -> None:
    folders = ("docs", "dqlite_py", "tests", "bench", "jepsen", "harness")
    pages = [*REPOSITORY.glob("*.md")]
    pages += [page for folder in folders for page in (REPOSITORY / folder).rglob("*.md")]
    missing = []
    for page in pages:
        for target, anchor in re.findall(r"\]\(([^)#\s]*)#?([^)\s]*)\)", page.read_text()):
            if "://" in target:
                continue
            place = page.parent / target if target else page
            if not place.exists() or (anchor and anchor not in anchors(place)):
                missing.append((page.name, target, anchor))
    assert missing == []
