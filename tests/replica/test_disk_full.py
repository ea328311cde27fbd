"""Real servers work on full and half-full disks; see ``full_disk_scenes`` and ``half_full_scenes``."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from harness import released
from harness.processes import run
from tests.kit.requirements import MOUNTS, USER_NAMESPACES, require_program, requires, unavailable
from tests.replica import half_full_scenes
from tests.replica.full_disk_scenes import CANNOT_MOUNT, SCENES

pytestmark = pytest.mark.process

_UNSHARE = ["unshare", "--mount", *(() if os.getuid() == 0 else ("--user", "--map-root-user"))]


@pytest.mark.ci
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
    if file_system == "ext4":
        require_program("mkfs.ext4", "e2fsprogs")
    run_with_mounts(file_system, "tests.replica.full_disk_scenes", scene, file_system, str(size), str(tmp_path))


@pytest.mark.parametrize(
    ("scene", "seed"),
    [
        *((scene, 0) for scene in half_full_scenes.SCENES),
        *(pytest.param("join_with_kills", seed, marks=pytest.mark.long) for seed in range(1, 5)),
    ],
)
@pytest.mark.dqlite_only
@pytest.mark.timeout(600)
def test_servers_catch_up_on_half_full_disks(tmp_path: Path, scene: str, seed: int) -> None:
    if scene == "previous_release":
        released.source()  # skips the test in a shallow clone
    run_with_mounts("tmpfs", half_full_scenes.__name__, scene, str(seed), str(tmp_path))


def run_with_mounts(file_system: str, *module_and_arguments: str) -> None:
    requires(MOUNTS if os.getuid() == 0 else USER_NAMESPACES)
    done = run([*_UNSHARE, sys.executable, "-m", *module_and_arguments], 600.0)
    if done.returncode == CANNOT_MOUNT:
        requires(unavailable(f"{file_system}-mounts", done.stderr.strip()))
    assert done.returncode == 0, done.stdout + done.stderr
