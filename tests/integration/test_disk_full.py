"""Real servers survive disks that another program fills; see ``full_disk_scenes``."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.integration.full_disk_scenes import CANNOT_MOUNT, SCENES
from tests.kit.processes import run
from tests.kit.products import under_test

pytestmark = pytest.mark.process

_UNSHARE = ["unshare", "--mount", *(() if os.getuid() == 0 else ("--user", "--map-root-user"))]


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
def test_servers_survive_full_disks(
    tmp_path: Path, scene: str, file_system: str, size: int
) -> None:
    if under_test().name != "dqlite":
        pytest.skip("about this project's own files")
    if not shutil.which("unshare") or run([*_UNSHARE, "true"]).returncode:
        pytest.skip("needs mount namespaces, and unshare of Debian's util-linux")
    if file_system == "ext4" and not shutil.which("mkfs.ext4"):
        pytest.skip("needs Debian's e2fsprogs")
    module = [sys.executable, "-m", "tests.integration.full_disk_scenes"]
    done = run([*_UNSHARE, *module, scene, file_system, str(size), str(tmp_path)], 600.0)
    if done.returncode == CANNOT_MOUNT:
        pytest.skip(f"a small {file_system} cannot be mounted here: {done.stderr.strip()}")
    assert done.returncode == 0, done.stdout + done.stderr
