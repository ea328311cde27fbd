"""The products that are compared: this server on one or more Pythons, and versions of etcd."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.failures import CannotMeasure
from harness import REPOSITORY
from harness.products import (
    NEWER_ETCD,
    OLDER_ETCD,
    Address,
    Dqlite,
    EarlierDqlite,
    Etcd,
    EtcdVersion,
    Options,
    Product,
    etcd_binary,
)
from harness.toolchains import NotBuilt

NAMES: Final = ("dqlite", "etcd", "etcd-newer")
PRINT_VERSION_CODE: Final = "import platform; print(platform.python_version())"
START_S: Final = 60.0
COMPILE_S: Final = 600.0


def build_etcd(version: EtcdVersion) -> None:
    """Build this version of etcd unless it is cached or installed. Raises CannotMeasure if that fails."""
    try:
        etcd_binary("etcd", version, build=True)
    except NotBuilt as missing:
        raise CannotMeasure(f"cannot build etcd {version}: {missing}") from None


class NewerEtcd(Etcd):
    """The newer etcd version, built from its Go module into the harness's cache."""

    name = "etcd-newer"

    def __init__(self) -> None:
        super().__init__(NEWER_ETCD)

    def command(self, own: Address, everyone: Sequence[Address], options: Options, secret: str) -> list[str]:
        build_etcd(NEWER_ETCD)
        return super().command(own, everyone, options, secret)


class DqliteOnOtherPython(Dqlite):
    """This server on another Python interpreter that has its dependencies installed."""

    def __init__(self, python: Path) -> None:
        # Not resolved, because a virtual environment's interpreter is a symlink.
        self.python = str(python.absolute())
        self.version = version_of(self.python)
        self.name = f"dqlite-{self.version}"
        self.program = (self.python, "-m", "dqlite_py")


def version_of(python: str) -> str:
    """Return an interpreter's version. Raises CannotMeasure if it cannot run the server."""
    command = [python, "-c", f"import dqlite_py.server.server; {PRINT_VERSION_CODE}"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=START_S, cwd=REPOSITORY, check=False)
    except OSError as error:
        raise CannotMeasure(f"--python {python}: {error.strerror}") from None
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2]
        raise CannotMeasure(
            f"--python {python} cannot run the server ({reason}): {python} -m pip install -e '.[speed]'"
        )
    return done.stdout.strip()


def select_products(names: str, pythons: Sequence[Path], earlier: Path | None) -> list[Product]:
    """Return the products to measure, after compiling their bytecode as an installation would.

    Args:
        names: comma-separated names from NAMES.
        pythons: additional interpreters to run this server on.
        earlier: a checkout of an earlier version to measure as well.
    """
    made = {"dqlite": Dqlite, "etcd": Etcd, "etcd-newer": NewerEtcd}
    found: list[Product] = [made[name]() for name in names.split(",")]
    others = [DqliteOnOtherPython(python) for python in pythons]
    for python in (sys.executable, *(one.python for one in others)):
        compile_all(python, REPOSITORY)
    if earlier is not None:
        compile_all(sys.executable, earlier)
        return [*found, *others, EarlierDqlite(earlier)]
    return [*found, *others]


def compile_all(python: str, checkout: Path) -> None:
    """Compile the bytecode of a checkout, so that no measured start has to."""
    command = [python, "-m", "compileall", "-q", str(checkout / "dqlite_py")]
    subprocess.run(command, timeout=COMPILE_S, check=True)


def titles(products: Sequence[Product]) -> dict[str, str]:
    """Return the title of each product for the report."""
    own = version_of(sys.executable)
    known = {
        "dqlite": f"dqlite_py, Python {own}",
        "etcd": f"etcd {OLDER_ETCD}",
        "etcd-newer": f"etcd {NEWER_ETCD}",
        "earlier": f"dqlite_py, earlier, Python {own}",
    }
    found = {}
    for one in products:
        on = f"dqlite_py, Python {one.version}" if isinstance(one, DqliteOnOtherPython) else known[one.name]
        found[one.name] = on
    return found
