"""The examples for libraries in docs/sql.md work as written."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.machines import Machines
from tests.docs.pages import DOCS, PAGE_REQUIREMENTS, PageRunner, code_blocks
from tests.kit.requirements import require_module, requires

pytestmark = pytest.mark.process


def test_the_examples_of_the_libraries_page_run(tmp_path: Path) -> None:
    for library in ("peewee", "huey", "tortoise"):
        require_module(library)
    requires(*PAGE_REQUIREMENTS)
    with Machines(3, tmp_path) as machines:
        typist = PageRunner(machines)
        typist.start_cluster()
        blocks = [block for block in code_blocks(DOCS / "sql.md") if "library" in block.words]
        assert blocks
        for block in blocks:
            typist.run_block(block)
