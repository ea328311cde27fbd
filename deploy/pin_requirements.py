"""Writes dqlite_py/requirements/*.txt: the exact versions and hashes that installations use.

Run it with `make pins`. Existing pins stay unless pyproject.toml excludes them. Arguments go to
`uv pip compile`, for example `--upgrade` or `--upgrade-package cryptography`.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PINS = ROOT / "dqlite_py" / "requirements"
HEADER = "# Generated from pyproject.toml by `make pins`. Do not edit.\n"
# For 32-bit Arm, the single-file build compiles google-crc32c from its source distribution.
SOURCE_BUILD_TOOLS = ["setuptools>=70.1"]


def features() -> list[str]:
    """Return the extras that every build includes."""
    (listed,) = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["all"]
    return str(listed).removeprefix("dqlite_py[").removesuffix("]").split(",")


def all_requirements() -> str:
    """Return the content of all.txt, which includes the files that every build installs."""
    return HEADER + "".join(f"--requirement {name}.txt\n" for name in groups() if name != "build")


def groups() -> dict[str, list[str]]:
    """Return the direct requirements of each file."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = settings["project"]["optional-dependencies"]
    return {
        "build": [*settings["build-system"]["requires"], *SOURCE_BUILD_TOOLS],
        "runtime": [*settings["project"]["dependencies"], *extras["speed"]],
        **{name: extras[name] for name in features() if name != "speed"},
    }


def _compile(requirements: Sequence[str], output: Path, options: Sequence[str]) -> None:
    command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--universal"]
    command += ["--python-version=3.11", "--no-header", "--no-annotate", f"--output-file={output}"]
    subprocess.run([*command, *options, "-"], input="\n".join(requirements), text=True, check=True)


def main(options: Sequence[str]) -> None:
    """Resolve all groups together, so that their files agree, and then write each file."""
    with tempfile.TemporaryDirectory() as scratch:
        versions = Path(scratch, "versions.txt")
        versions.write_text("".join(path.read_text() for path in PINS.glob("*.txt") if path.stem in groups()))
        _compile([line for lines in groups().values() for line in lines], versions, options)
        PINS.mkdir(exist_ok=True)
        for name, requirements in groups().items():
            pinned = Path(scratch, f"{name}.txt")
            _compile(requirements, pinned, ["--generate-hashes", f"--constraint={versions}"])
            (PINS / pinned.name).write_text(HEADER + pinned.read_text())
    (PINS / "all.txt").write_text(all_requirements())


if __name__ == "__main__":
    main(sys.argv[1:])
