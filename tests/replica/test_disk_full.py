"""Real servers survive disks that another program fills; see ``full_disk_scenes``."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from harness.processes import run
from tests.kit.requirements import MOUNTS, USER_NAMESPACES, require_program, requires, unavailable
from tests.replica.full_disk_scenes import CANNOT_MOUNT, SCENES

pytestmark = pytest.mark.process

_UNSHARE = ["unshare", "--mount", *(() if os.getuid() == 0 else ("--user", "--map-root-user"))]


@pytest.mark.core
@pytest.mark.parametrize(
    ("scene", "file_system", "size"),
    [
        ("all_disks_full", "tmpfs", 1),
        *(
            pytest.param(scene, file_system, 3, marks=pytest.mark.long)
            for scene in SCENES
            for file_system in ("tmpfs", "ext4")
        ),
    ],
)
@pytest.mark.dqlite_only
def test_servers_survive_full_disks(tmp_path: Path, scene: str, file_system: str, size: int) -> None:
    requires(MOUNTS if os.getuid() == 0 else USER_NAMESPACES)
    if file_system == "ext4":
        require_program("mkfs.ext4", "e2fsprogs")
    module = [sys.executable, "-m", "tests.replica.full_disk_scenes"]
    done = run([*_UNSHARE, *module, scene, file_system, str(size), str(tmp_path)], 600.0)
    if done.returncode == CANNOT_MOUNT:
        requires(unavailable(f"{file_system}-mounts", done.stderr.strip()))
    assert done.returncode == 0, done.stdout + done.stderr
