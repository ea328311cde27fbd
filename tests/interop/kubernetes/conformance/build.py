"""Builds Kubernetes' unchanged end-to-end suite, the programs of its images, and CoreDNS."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from harness.systemd.k3s import HARNESS, SERVER_TAGS
from harness.toolchains import BUILD_TIMEOUT_S, built

SCRIPT = Path(__file__).with_name("build.sh")


def programs() -> Path:
    """Return the cached directory that build.sh fills. A change of that script or of k3s rebuilds it.

    Raises NotBuilt without Go, and SubprocessError if the build fails.
    """

    def make(module: Path) -> None:
        environment = {**os.environ, "GOFLAGS": f"-mod=mod -buildvcs=false -tags={SERVER_TAGS}"}
        subprocess.run(["bash", SCRIPT], cwd=module, env=environment, timeout=BUILD_TIMEOUT_S, check=True)

    return built("go", "k3s_start", SCRIPT.read_text(), make, build=True, beside=HARNESS) / "programs"
