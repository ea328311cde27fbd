"""The systems under test: builds of this server, and two builds of etcd.

The real etcd validates the tester: any violation reported for it is either a known etcd issue or a
bug in a checker.
"""

from __future__ import annotations

import compileall
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from harness import REPOSITORY, released
from harness.products import DebianEtcd, Dqlite, EarlierDqlite, Etcd, Options, Product

SECRET = "jepsen-token"
WITH_WITNESS = "dqlite-witness"
MIXED = "dqlite-mixed"
RELEASE = "dqlite-released"
THIRD_RELEASE = "dqlite-0.3.0"
FOURTH_RELEASE = "dqlite-0.4.0"
FIFTH_RELEASE = "dqlite-0.5.0"
SIXTH_RELEASE = "dqlite-0.6.0"
RELEASE_COMMITS = {
    RELEASE: released.SECOND,
    THIRD_RELEASE: released.THIRD,
    FOURTH_RELEASE: released.FOURTH,
    FIFTH_RELEASE: released.FIFTH,
    SIXTH_RELEASE: released.SIXTH,
}
"""The releases that show whether a checker finds a known defect."""
PRODUCT_NAMES = ("dqlite", WITH_WITNESS, MIXED, *RELEASE_COMMITS, Etcd.name, DebianEtcd.name)
SERVER_OPTIONS = Options(heartbeat_ms=100, election_ms=1000, snapshot_count=10_000)
"""The server settings that a run starts from."""


@dataclass(frozen=True)
class SystemUnderTest:
    """A product of the harness, and what workloads and nemeses need to know about it."""

    name: str
    server: Product
    program: Sequence[str]  # the command that starts its command line tool
    environment: Mapping[str, str]  # variables to add for the server and that tool
    uses_libc: bool
    serves_sql: bool
    has_witness: bool = False  # the last member is a witness
    mixed_with: str = ""  # the commit of a release that every second member runs
    released_parity: int = 0  # of the numbers of those members

    def environment_of(self, number: int) -> dict[str, str]:
        """Return the variables to add for the member with this number."""
        environment = dict(self.environment)
        if self.mixed_with and number % 2 == self.released_parity:
            environment |= released.environment(self.mixed_with)
            environment["PYTHONPATH"] += f"{os.pathsep}{REPOSITORY}"  # for ``jepsen.controls``
        return environment

    @property
    def has_read_replicas(self) -> bool:
        """Whether a server can join with ``--replica``."""
        return self.serves_sql and self.name not in (RELEASE, THIRD_RELEASE)


class PatchedDqlite(Dqlite):
    """This project's server with the named ``changes`` of ``jepsen.controls``, if there are any."""

    def __init__(self, changes: Sequence[str], *, together: bool = False) -> None:
        self.starts_together = together
        if changes:
            self.program = (sys.executable, "-m", "jepsen.controls", ",".join(changes))


def _dqlite(name: str, server: Dqlite, program: Sequence[str]) -> SystemUnderTest:
    # Members write no bytecode, so each start and each lazy import would otherwise compile modules.
    compileall.compile_dir(REPOSITORY / "dqlite_py", quiet=2)
    # Clients reach the members' namespaces without a login. Releases that lack the flag tolerate its variable.
    environment = {"PYTHONDONTWRITEBYTECODE": "1", "DQLITE_PY_ALLOW_ANONYMOUS": "true"}
    return SystemUnderTest(
        name, server, program, environment, uses_libc=True, serves_sql=True, has_witness=name == WITH_WITNESS
    )


def _etcd(server: Etcd | DebianEtcd) -> SystemUnderTest:
    environment = {"ETCD_UNSUPPORTED_ARCH": "", "GOMAXPROCS": "2"}
    return SystemUnderTest(server.name, server, server.program, environment, uses_libc=False, serves_sql=False)


def find_product(
    name: str, fault: str | None = None, *, together: bool = False, lowered: Sequence[str] = (), seed: int = 0
) -> SystemUnderTest:
    """Return a system under test by name, optionally with the deliberate defect ``fault``.

    With ``together``, this project's members bootstrap from a shared list, as etcd's always do.
    ``lowered`` names the limits of this project's server to reduce; see ``jepsen.controls``.
    In a mixed cluster, ``seed`` decides which members run the previous release.

    Raises ValueError for an unknown name, and FileNotFoundError or NotInClone for a missing product.
    """
    if name == WITH_WITNESS:
        return _dqlite(name, Dqlite(), Dqlite.program)
    if name == "dqlite":
        faults = [] if fault is None else [fault]
        title = name if fault is None else f"dqlite with {fault}"
        return _dqlite(title, PatchedDqlite([*lowered, *faults], together=together), PatchedDqlite(faults).program)
    if fault is not None:
        raise ValueError("only this project's server has builds with faults")
    if name == MIXED:
        checkout = _dqlite(name, PatchedDqlite(lowered, together=together), Dqlite.program)
        return replace(checkout, mixed_with=released.PREVIOUS, released_parity=seed // 2 % 2)
    if name in RELEASE_COMMITS:
        server = EarlierDqlite(released.source(RELEASE_COMMITS[name]))
        return _dqlite(name, server, server.program)
    if name == Etcd.name:
        return _etcd(Etcd())
    if name == DebianEtcd.name:
        return _etcd(DebianEtcd())
    raise ValueError(f"no such product: {name} ({', '.join(PRODUCT_NAMES)})")
