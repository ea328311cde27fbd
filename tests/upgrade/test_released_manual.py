"""The commands and flags in the previous release's manual work on the checkout.

Pages that need more than a network, such as those about the installer, k3s and TLS, contribute only their flags.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from pathlib import Path

import pytest

from dqlite_py.lib.config.sources import flag_names
from harness import released
from harness.machines import Machines
from harness.processes import run
from tests.docs.pages import PAGE_REQUIREMENTS, PageRunner
from tests.upgrade.released_manual import SHARED_CLUSTER, ReleasedManual

MACHINES = 4
HELP_TIMEOUT_S = 60

CHANGED_ON_PURPOSE: list[tuple[str, str, str]] = [
    *(
        (f"docs/{page}.md", "\ndqlite-py server --", "\nDQLITE_PY_ALLOW_ANONYMOUS=true dqlite-py server --")
        for page in ("getting-started", "backup-storage", "read-replicas", "witness")
    ),
    ("docs/configuration.md", "token: SECRET\n", "token: SECRET\nallow-anonymous: true\n"),
    ("docs/tls.md", "certificate issue --cert-dir DIR", "certificate issue --cert-dir DIR --endpoints URL"),
]
"""Edits of the released manual, each as (page, its text, the replacement), which are applied before it runs.

An edit is the upgrade step of a line in the changelog, such as ("docs/backup.md", "snapshot prune", "snapshot prune
--yes"), or it updates output whose wording has changed. Empty this list when a new release becomes the previous one.
"""


@pytest.fixture
def manual(tmp_path):
    manual = ReleasedManual(tmp_path / "manual")
    for page, old, new in CHANGED_ON_PURPOSE:
        manual.edit(page, old, new)
    return manual


def procedure_names():
    with tempfile.TemporaryDirectory() as directory:
        try:
            return list(ReleasedManual(Path(directory)).procedures())
        except released.NotInClone:
            return [SHARED_CLUSTER]  # its fixture reports the missing commit


def flags_in_help(command, variables):
    words = [sys.executable, "-m", "dqlite_py", *command.split(), "--help"]
    return set(re.findall(r"--[\w-]+", run(words, HELP_TIMEOUT_S, env={**os.environ, **variables}).stdout))


@pytest.mark.long
@pytest.mark.process
@pytest.mark.requires(*PAGE_REQUIREMENTS)
@pytest.mark.parametrize("name", procedure_names())
def test_a_released_page_does_what_it_says(manual, tmp_path, name):
    with Machines(MACHINES, tmp_path) as machines:
        runner = PageRunner(machines)
        for block in manual.procedures()[name]:
            runner.run_block(block)


@pytest.mark.process
def test_each_command_keeps_the_flags_that_the_released_manual_passes_to_it(manual):
    shown = manual.flags_by_command()
    assert "--k3s" in shown["service install"]
    for command, flags in shown.items():
        # The search also finds prose that only looks like a command, which the release did not accept either.
        if missing := flags - flags_in_help(command, {}):
            assert not missing & flags_in_help(command, released.environment()), f"dqlite-py {command}"


def test_the_server_accepts_every_flag_of_the_released_manual(manual):
    assert "data-dir" in manual.server_flags()
    assert manual.server_flags() - {*flag_names()} == set()
