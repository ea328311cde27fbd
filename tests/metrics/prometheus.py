"""Runs promtool, and reads the manual's Prometheus configuration."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Final

from harness import REPOSITORY
from tests.kit.requirements import program, requires

PAGE: Final = REPOSITORY / "docs/monitoring.md"
NAME: Final = re.compile(r"\b(?:etcd|dqlite|grpc|os|process)_\w+")


def promtool(*arguments: str | Path) -> None:
    requires(program("promtool", "prometheus"))
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def suggested_job() -> str:
    """Return the job name in the manual's Prometheus configuration."""
    (job,) = re.findall(r"job_name: (\S+)", PAGE.read_text())
    return str(job)
