"""The guides for JavaScript, Go, Rust and Python run as written, through HAProxy."""

from __future__ import annotations

import shlex
from dataclasses import replace

import pytest

from harness.machines import Machines
from tests.docs.pages import DOCS, PageRunner, code_blocks
from tests.interop.libsql_clients.deployment import CONFIG, Balancer
from tests.interop.libsql_clients.projects import ENVIRONMENT, create_project

BLOCKS = [block for block in code_blocks(DOCS / "hrana.md") if block.option_value("client")]
GUIDES = {
    language: [block for block in BLOCKS if block.option_value("client") in ("all", language)]
    for language in ("javascript", "go", "rust", "python")
}


def test_every_block_of_a_client_belongs_to_a_guide_that_checks_its_output() -> None:
    assert {*BLOCKS}.difference(*GUIDES.values()) == set()
    assert all("output" in blocks[-1].words for blocks in GUIDES.values())


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("language", GUIDES)
def test_a_guide_does_what_it_says(machines: Machines, language: str) -> None:
    runner, balancer = PageRunner(machines), Balancer(machines)
    runner.start_cluster()
    balancer.start(CONFIG.read_text())
    balancer.wait_up()
    folder = machines.all[0].folder
    create_project(language, folder)
    (folder / "src").mkdir()
    exports = [f"export {shlex.join(f'{name}={value}' for name, value in ENVIRONMENT.items())}\n"]
    for block in GUIDES[language]:
        if block.language == "sh":
            # Each block runs in a new shell, whereas a reader types them all into one.
            runner.run_block(replace(block, text="".join([*exports, block.text])))
            exports += [line for line in block.text.splitlines(keepends=True) if line.startswith("export ")]
        else:
            assert "output" in block.words or block.option_value("file"), f"{block.location} is not run"
            runner.run_block(block)
