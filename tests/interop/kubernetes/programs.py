"""The Kubernetes binaries: built from their Go modules, or installed from conda-forge.

The module in ``control_plane/`` requires k8s.io/kubernetes, and replaces each of its staging
modules with the published one. The first build takes half an hour on two cores.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from harness.toolchains import NotBuilt, built
from tests.docs import control_plane

VERSION = "1.37.3"
REQUIREMENT = "go:control_plane"
NAMES = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
JOBS = 2
PROGRESS_S = 60.0

Say = Callable[[str], None]


@dataclass(frozen=True)
class Programs:
    """The directory and version of the Kubernetes binaries."""

    folder: Path
    version: str


def programs(build_minutes: float, say: Say) -> Programs:
    """Return the newest available binaries, logging any fallback; raise NotBuilt if none."""
    deadline_s = time.monotonic() + build_minutes * 60

    def make(folder: Path) -> None:
        for name in NAMES:
            _compile(name, folder, deadline_s, say)

    here, may_build = Path(__file__).parent, build_minutes > 0
    try:
        found = built("go", "control_plane", "", make, build=may_build, beside=here)
    except NotBuilt as missing:
        older, why = control_plane.VERSION, missing if may_build else "it has not been built yet"
        say(f"Kubernetes {VERSION} can not be had, so it is conda-forge's {older}: {why}")
        return Programs(control_plane.programs(build=True), older)
    return Programs(found, VERSION)


def _compile(name: str, folder: Path, deadline_s: float, say: Say) -> None:
    """Build one binary at the lowest priority, logging progress once a minute."""
    major, minor, _ = VERSION.split(".")
    version_fields = {"gitVersion": f"v{VERSION}", "gitMajor": major, "gitMinor": minor}
    stamps = [f"-X k8s.io/component-base/version.{key}={value}" for key, value in version_fields.items()]
    flags = ["-p", str(JOBS), "-ldflags", " ".join(["-s -w", *stamps]), "-o", str(folder / name)]
    began_s = time.monotonic()
    log = folder / f"{name}.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            ["nice", "-n", "19", "go", "build", *flags, f"k8s.io/kubernetes/cmd/{name}"],
            cwd=folder,
            env={**os.environ, "GOFLAGS": "-mod=readonly -buildvcs=false"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
        try:
            while process.poll() is None:
                if time.monotonic() > deadline_s:
                    raise NotBuilt(REQUIREMENT, f"{name} timed out; the next build resumes it")
                say(f"building {name} for {(time.monotonic() - began_s) / 60:.0f} minutes")
                try:
                    process.wait(PROGRESS_S)
                except subprocess.TimeoutExpired:
                    continue
        finally:
            process.terminate()
            process.wait()
    if process.returncode:
        last = log.read_text(errors="replace").strip().rpartition("\n")[2]
        raise NotBuilt(REQUIREMENT, f"go build {name}: {last}")
