"""The units and scripts that an earlier release has written stay in place when the program is upgraded."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

import pytest

from harness import released

# A module on a command line, in a list of arguments, or in a constant for one.
CALLED_MODULE = re.compile(r'(?:-m |"-m", "|_MODULE: Final = ")(dqlite_py(?:\.\w+)+)')


@pytest.mark.extended
@pytest.mark.parametrize("commit", released.COMMITS[4:])  # those that have a proxy
def test_every_module_that_a_released_installer_calls_is_still_a_program(commit: str) -> None:
    sources = (released.source(commit) / "dqlite_py/cli/installer").rglob("*.py")
    names = {name for source in sources for name in CALLED_MODULE.findall(source.read_text())}
    assert {"dqlite_py.cli.provision", "dqlite_py.cli.installer.proxy"} <= names
    for name in sorted(names):
        assert '\nif __name__ == "__main__":\n' in Path(import_module(name).__file__ or "").read_text(), name
