"""The commands in the manual of a release."""

from __future__ import annotations

import ast
import io
import os
import re
import subprocess
import tempfile
import zipfile
from collections import defaultdict
from pathlib import Path
from unittest.mock import patch

from harness import REPOSITORY
from harness.machines import Machines
from harness.processes import WaitTimeout
from tests.compatibility.transcripts import Observation
from tests.docs.pages import RUNNER_BY_LANGUAGE, CodeBlock, PageRunner, code_blocks, matches_output

MACHINES = 4
PAGE_TESTS = "tests/docs/test_pages.py"
COMMAND = re.compile(r"(?:^|[`( ])dqlite-py((?: [a-z][a-z-]*(?= )){1,2})([^`|;&)\n]*)", re.MULTILINE)
LEFT_UNDONE = re.compile(
    r"^This command does not undo .*\n(?:(?:differs|missing| ) .*\n)+|^Still \w+: .*\n?", re.MULTILINE
)
AWAIT_SERVERS = CodeBlock("the end of the page", "sh", (), "true\n")


class Manual:
    """The pages of a release, which are extracted into ``directory``."""

    def __init__(self, commit, directory):
        command = ["git", "-C", REPOSITORY, "archive", "--format=zip", commit, "README.md", "docs", PAGE_TESTS]
        with zipfile.ZipFile(io.BytesIO(subprocess.check_output(command))) as files:
            files.extractall(directory)
        self._directory = directory
        self._pages = [directory / "README.md", *sorted(directory.glob("docs/*.md"))]

    def flags_by_command(self):
        """Return the flags that any page passes to each command, even in its text or in a block that cannot run."""
        flags = defaultdict(set)
        for page in self._pages:
            text = page.read_text().replace("\\\n", " ").replace("sh install.sh", "dqlite-py service install")
            for command, rest in COMMAND.findall(text):
                flags[command.strip()].update(re.findall(r" (--[a-z][\w-]*)", rest))
        return {command: sorted(names) for command, names in flags.items() if names}

    def procedures(self, pattern):
        """Return the blocks of the pages that match a pattern, in groups that each need new machines."""
        # These pages install software, or need more than a network.
        names = re.search(r"PAGES_WITH_OWN_TESTS = (\{.*?\})", (self._directory / PAGE_TESTS).read_text(), re.DOTALL)
        left_out, groups = ast.literal_eval(names[1]), defaultdict(list)
        for page in self._pages:
            blocks = [block for block in code_blocks(page) if "unrun" not in block.words]
            can_run = page.name not in left_out and any(block.language in RUNNER_BY_LANGUAGE for block in blocks)
            if can_run and page.match(pattern):
                groups[page.name if any(map(_changes_servers, blocks)) else "pages about a running cluster"] += blocks
        return {name: [*self._cluster_for(blocks), *blocks, AWAIT_SERVERS] for name, blocks in groups.items()}

    def _cluster_for(self, blocks):
        first = next(filter(_changes_servers, blocks), None)
        if first and 1 in first.machines and "alone" not in first.words:
            return []
        guide = code_blocks(self._directory / "docs/getting-started.md")
        return [next(block for block in guide if len(block.machines) == 3), AWAIT_SERVERS]


def _changes_servers(block):
    return bool({"server", "alone"} & {*block.words})


def record_blocks(source, blocks):
    """Run blocks with the package in ``source``. A block fails if its exit code or output contradicts the page."""
    with (
        patch.dict(os.environ, PYTHONPATH=str(source)),
        tempfile.TemporaryDirectory() as directory,
        Machines(MACHINES, Path(directory), "manual") as machines,
    ):
        runner = PageRunner(machines)
        return [_observe(runner, block) for block in blocks]


def _observe(runner, block):
    action, facts = f"{block.location}: {block.text.strip()}", frozenset({"independent"})
    try:
        runner.run_block(block)
    except (AssertionError, WaitTimeout, subprocess.TimeoutExpired) as error:
        runner.starting.clear()
        if "output" in block.words and matches_output("...\n" + block.text.partition("\n")[2], runner.printed):
            facts |= {"same after the first line"}
        if "output" in block.words and matches_output(block.text, LEFT_UNDONE.sub("", runner.printed)):
            facts |= {"same without the changes left undone"}
        return Observation(action, "failed", message=str(error)[-1500:], facts=facts)
    return Observation(action, facts=facts)
