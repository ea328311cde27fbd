"""Programs in other languages, built from package registries into a cache.

The cache is outside the repository, in ``DQLITE_PY_TEST_CACHE`` or ``~/.cache/dqlite-py-tests``. A
build is named by a digest of its sources, so a change triggers a rebuild. It is made in a temporary
directory and then renamed, so an interrupted build is never used.

Each function takes the sources as a relative name, ``sources``, below the caller's directory
``beside``. Only the relative name is part of a build's name, so that directory can move.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

BUILD_TIMEOUT_S = 3600.0  # k3s took most of it on a busy machine with two cores


class NotBuilt(Exception):
    """A program is unavailable: its toolchain or registry is missing, or it may not be built now.

    ``requirement`` is the name under which a test that needs the program is reported as skipped.
    """

    def __init__(self, requirement: str, reason: str) -> None:
        super().__init__(reason)
        self.requirement = requirement


def cache() -> Path:
    """Return the directory of the built programs."""
    named = os.environ.get("DQLITE_PY_TEST_CACHE")
    return Path(named) if named else Path.home() / ".cache" / "dqlite-py-tests"


def go_program(sources: str, package: str, *, build: bool, tags: str = "", beside: Path) -> Path:
    """Return the binary of ``package``, as the Go module in ``sources`` pins it.

    ``tags`` are build tags, separated by commas; the cache does not distinguish them.
    Raises NotBuilt when go is missing, or it is not in the cache and ``build`` is false.
    """

    def make(folder: Path) -> None:
        env = {**os.environ, "GOFLAGS": f"-mod=readonly -buildvcs=false -tags={tags}"}
        _run(["go", "build", "-o", "program", package], folder, env)

    return built("go", sources, package, make, build=build, beside=beside) / "program"


def node_folder(sources: str, *, build: bool, beside: Path) -> Path:
    """Return a copy of ``sources`` with its node_modules.

    Raises NotBuilt when node is missing, or it is not in the cache and ``build`` is false.
    """

    def make(folder: Path) -> None:
        _run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], folder, dict(os.environ))

    return built("node", sources, "", make, build=build, beside=beside)


def python_packages(sources: str, *, beside: Path) -> Path:
    """Return a directory with exactly the packages in the requirements.txt of ``sources``.

    Raises NotBuilt with the reason if they cannot be installed.
    """
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    pip += ["--retries=2", "--timeout=10"]  # fail quickly without a network
    what = ["--no-deps", "--target", "packages", "--requirement", "requirements.txt"]
    return _installed(sources, sys.executable, sys.version, [*pip, *what], beside) / "packages"


def npm_packages(sources: str, *, beside: Path) -> Path:
    """Return a copy of ``sources`` with the packages of its lock file installed.

    Raises NotBuilt with the reason if they cannot be installed.
    """
    command = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
    command += ["--fetch-retries=2", "--fetch-retry-mintimeout=500", "--fetch-timeout=30000"]
    return _installed(sources, "npm", "", command, beside)


def conda_programs(package: str, version: str, *, build: bool) -> Path:
    """Return the directory with the programs of a package from conda-forge.

    Raises NotBuilt if they are not in the cache, and may not or cannot be installed.
    """
    folder = cache() / f"{package}-{version}"
    cache().mkdir(parents=True, exist_ok=True)
    # An environment cannot be renamed into place, so other test processes must wait for it.
    with (cache() / f"{folder.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            micromamba = shutil.which("micromamba")
            if not build or micromamba is None:
                raise NotBuilt(f"conda:{package}", f"with --long, micromamba installs {package}")
            what = ["-c", "conda-forge", f"{package}={version}"]
            command = [micromamba, "create", "--yes", "--quiet", "--prefix", str(folder), *what]
            if subprocess.run(command, timeout=BUILD_TIMEOUT_S, check=False).returncode:
                shutil.rmtree(folder, ignore_errors=True)
                raise NotBuilt(f"conda:{package}", f"micromamba could not install {package}")
    return folder / "bin"


def built(tool: str, sources: str, package: str, make: Callable[[Path], None], *, build: bool, beside: Path) -> Path:
    """Return the cached directory that ``make`` built from a copy of ``sources``.

    Raises NotBuilt if ``tool`` is missing, or if the build is not cached and ``build`` is false.
    """
    requirement = _requirement_name(tool, sources)
    if shutil.which(tool) is None:
        raise NotBuilt(requirement, f"{tool} is not installed")
    origin = beside / sources
    place = cache() / f"{sources.replace('/', '-')}-{_digest(origin, package)}"
    if place.exists():
        return place
    if not build:
        raise NotBuilt(requirement, f"{sources} {package} is not in {cache()}: --long or make diff builds it")
    cache().mkdir(parents=True, exist_ok=True)
    scratch = Path(tempfile.mkdtemp(prefix="building-", dir=cache()))
    try:
        shutil.copytree(origin, scratch, dirs_exist_ok=True)
        make(scratch)
        try:
            scratch.rename(place)
        except OSError:
            if not place.exists():  # another test run has made it meanwhile
                raise
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return place


def cached_directory(name: str, make: Callable[[Path], None]) -> Path:
    """Return a directory of the cache that ``make`` has filled. Concurrent test runs build it once."""
    place = cache() / name
    (cache() / "locks").mkdir(parents=True, exist_ok=True)
    with (cache() / "locks" / name).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not place.exists():
            with tempfile.TemporaryDirectory(prefix="building-", dir=cache()) as scratch:
                folder = Path(scratch, name)
                folder.mkdir()
                make(folder)
                folder.rename(place)
    return place


def digest_of_files(files: Iterable[Path], text: str) -> str:
    """Return a short digest of a text and of the names and contents of files, in any order."""
    contents = sorted(path.name.encode() + path.read_bytes() for path in files)
    return hashlib.sha256(b"\0".join([text.encode(), *contents])).hexdigest()[:16]


def _requirement_name(tool: str, sources: str) -> str:
    return f"{'pip' if tool == sys.executable else tool}:{sources.rpartition('/')[2]}"


def _digest(origin: Path, package: str) -> str:
    found = hashlib.sha256(package.encode())
    for path in sorted(origin.rglob("*")):
        if path.is_file():
            found.update(str(path.relative_to(origin)).encode() + b"\0" + path.read_bytes())
    return found.hexdigest()[:16]


_failed_installations: dict[str, str] = {}  # the reason for each; they are not retried


def _installed(sources: str, tool: str, version: str, command: list[str], beside: Path) -> Path:
    """Install packages from a registry. A failure raises NotBuilt, which skips the test."""
    if sources in _failed_installations:
        raise NotBuilt(_requirement_name(tool, sources), _failed_installations[sources])

    def make(folder: Path) -> None:
        try:
            _run(command, folder, dict(os.environ))
        except (AssertionError, subprocess.TimeoutExpired) as error:
            lines = str(error).splitlines()[1:]
            errors = [line for line in lines if line.lower().startswith(("error", "npm error"))]
            why = f"cannot install {sources} from its registry: {' '.join(errors[:1])}"
            _failed_installations[sources] = why
            raise NotBuilt(_requirement_name(tool, sources), why) from None

    return built(tool, sources, version, make, build=True, beside=beside)


def _run(command: list[str], folder: Path, env: dict[str, str]) -> None:
    done = subprocess.run(
        command,
        cwd=folder,
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=BUILD_TIMEOUT_S,
        check=False,
    )
    if done.returncode != 0:
        text = f"{' '.join(command)}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        raise AssertionError(text)
