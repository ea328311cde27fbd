"""The operator's commands for backups and disaster recovery, run as separate processes."""

from __future__ import annotations

import subprocess
from pathlib import Path

from harness.processes import ServerProcess, run
from harness.products import Dqlite, EarlierDqlite

SNAPSHOT_TIMEOUT_S = 120.0


def run_snapshot(*arguments: object, checkout: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run ``dqlite-py snapshot`` of this version, or of the one in ``checkout``."""
    product = Dqlite() if checkout is None else EarlierDqlite(checkout)
    return run([*product.program, "snapshot", *map(str, arguments)], SNAPSHOT_TIMEOUT_S)


def snapshot(*arguments: object, checkout: Path | None = None) -> str:
    """Like ``run_snapshot``, but assert success and return the standard output."""
    done = run_snapshot(*arguments, checkout=checkout)
    assert done.returncode == 0, done.stderr
    return done.stdout


def save(member: ServerProcess, path: Path) -> Path:
    """Save a snapshot of a running member, and return its path."""
    snapshot("save", path, f"--endpoints={member.address.client}")
    return path


def reset(member: ServerProcess, *flags: str) -> tuple[int, str]:
    """Run ``--cluster-reset`` on a member's data; return the exit code and the output."""
    done = run([*member.command, "--cluster-reset", *flags])
    return done.returncode, done.stdout + done.stderr


def roll_back(member: ServerProcess, source: Path, *flags: str) -> tuple[int, str]:
    """Reset a member to the snapshot in ``source``; return the exit code and the output."""
    return reset(member, f"--cluster-reset-restore-path={source}", *flags)
