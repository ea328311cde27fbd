"""Project directories for each language, with the pinned clients of tests/interop/clients.

The clients are downloaded here. The programs then run on machines that have no route to the
outside, with ``ENVIRONMENT``.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from pathlib import Path

from harness.toolchains import BUILD_TIMEOUT_S, cache, npm_packages, python_packages
from tests.interop.clients import INTEROP
from tests.kit.requirements import require_program

ENVIRONMENT = {
    "CARGO_NET_OFFLINE": "true",
    "CARGO_TARGET_DIR": str(cache() / "cargo-target"),
    "CGO_ENABLED": "0",  # GORM's dialect imports a driver in C, which is not used
    "CHECKPOINT_DISABLE": "1",  # Prisma's telemetry and its check for updates
    "GOFLAGS": "-buildvcs=false",
    "GOPROXY": "off",
    "PRISMA_SCHEMA_ENGINE_BINARY": "/bin/false",  # or Prisma downloads it, from outside npm
    "PYTHONPATH": "packages",
    "npm_config_offline": "true",
    "npm_config_update_notifier": "false",
}


def create_project(language: str, folder: Path) -> None:
    """Make ``folder`` a project without source files, whose dependencies are installed."""
    if language == "javascript":
        installed = npm_packages("npm/libsql", beside=INTEROP)
        (folder / "node_modules").symlink_to(installed / "node_modules")
        shutil.copy(installed / "package.json", folder)
    elif language == "python":
        (folder / "packages").symlink_to(python_packages("pip/libsql", beside=INTEROP))
    elif language == "go":
        _build("libsql_go", [require_program("go", "golang"), "build", "./..."], ("go.mod", "go.sum"), folder)
    else:
        _build(
            "libsql_rust",
            [require_program("cargo", "cargo"), "build", "--locked"],
            ("Cargo.toml", "Cargo.lock"),
            folder,
        )


def _build(sources: str, command: list[str], manifests: tuple[str, ...], folder: Path) -> None:
    """Download and compile dependencies into the toolchain's cache, and copy the manifests."""
    shared = {name: ENVIRONMENT[name] for name in ("CARGO_TARGET_DIR", "CGO_ENABLED", "GOFLAGS")}
    done = subprocess.run(
        command,
        cwd=INTEROP / sources,
        env={**os.environ, **shared},
        capture_output=True,
        text=True,
        timeout=BUILD_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, f"{shlex.join(command)}: {done.stderr}"
    for name in manifests:
        shutil.copy(INTEROP / sources / name, folder)
