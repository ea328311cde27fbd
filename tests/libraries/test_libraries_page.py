"""The examples in docs/libraries.md work as written."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.pages import DOCS, PAGE_REQUIREMENTS, Typist
from tests.kit.machines import Machines
from tests.kit.requirements import require_module, requires

pytestmark = pytest.mark.process


def test_the_examples_of_the_libraries_page_run(tmp_path: Path) -> None:
    for library in ("peewee", "huey", "tortoise"):
        require_module(library)
    requires(*PAGE_REQUIREMENTS)
    with Machines(3, tmp_path) as machines:
        typist = Typist(machines)
        typist.found()
        typist.follow(DOCS / "libraries.md")
