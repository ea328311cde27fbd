"""Fixtures shared by the installation tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.kit.requirements import requires


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[SystemdMachine]:
    """One machine that runs systemd and has no package source."""
    requires(*SYSTEMD_MACHINES)
    with booted(1, tmp_path) as (root,):
        yield root
