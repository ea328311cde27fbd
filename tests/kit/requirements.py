"""Requirements that tests have of the machine, and the report of tests skipped for lack of them.

Every skip that depends on the environment goes through ``requires``, in one of three ways:

- A test or fixture calls it, directly or through ``require_program`` or ``require_module``.
- A test or module has the marker ``pytest.mark.requires(...)``.
- A test or fixture raises ``NotBuilt``, ``NotInClone`` or ``NoCompiler``. These come from code that
  also runs outside pytest.

This module is also the pytest plugin that lists the missing requirements at the end of a run. With
``--allowed-skips=FILE``, the run fails if one of them does not match a pattern in that file.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from types import ModuleType
from typing import Final, NoReturn

import pytest

from harness.bucket import why_no_bucket
from harness.machines import why_namespaces_unavailable
from harness.preload import NoCompiler
from harness.products import OLDER_ETCD, EtcdVersion, under_test, why_etcd_unavailable
from harness.released import NotInClone
from harness.slow_links import why_no_slow_links
from harness.toolchains import NotBuilt
from tests.run.skips import missing_requirements


@dataclass(frozen=True)
class Requirement:
    """Something that a machine may lack, such as a program, a package or a privilege.

    ``name`` contains no spaces; ``.ci/allowed-skips`` refers to it. ``why_missing`` returns a text
    that says how to get the requirement, or an empty text or None if the machine has it.
    """

    name: str
    why_missing: Callable[[], str | None]


def requires(*requirements: Requirement) -> None:
    """Skip the current test or module unless the machine has all ``requirements``."""
    for requirement in requirements:
        if reason := requirement.why_missing():
            pytest.skip(f"requires {requirement.name}: {reason}", allow_module_level=True)


def not_applicable(reason: str) -> NoReturn:
    """Skip a combination of parameters that has no meaning, whatever is installed."""
    pytest.skip(f"not applicable: {reason}")


def unavailable(name: str, reason: object) -> Requirement:
    """Return a requirement that an attempt to use it has shown to be missing."""
    return Requirement(name, lambda: str(reason) or "not available")


def program(name: str, debian_package: str, also_in: Sequence[str | Path] = ()) -> Requirement:
    """Return the requirement that a program is on PATH or in a directory of ``also_in``."""
    hint = f"install the Debian package {debian_package}"
    return Requirement(name, lambda: "" if _find_program(name, also_in) else hint)


def require_program(name: str, debian_package: str, also_in: Sequence[str | Path] = ()) -> str:
    """Return the path of a program, or skip the test if the program is not installed."""
    requires(program(name, debian_package, also_in))
    return str(_find_program(name, also_in))


def _find_program(name: str, also_in: Sequence[str | Path]) -> str | None:
    return shutil.which(name, path=os.pathsep.join([os.environ["PATH"], *map(str, also_in)]))


def require_module(name: str) -> ModuleType:
    """Import and return a Python module, or skip the test or module if it is not installed."""
    package = name.partition(".")[0]
    hint = "install the extra of pyproject.toml that lists it"
    return pytest.importorskip(name, reason=f"requires python:{package}: {hint}")


def real_etcd(version: EtcdVersion, *, build: bool) -> Requirement:
    """Return the requirement that this version of etcd, etcdctl and etcdutl is available."""
    return Requirement(f"etcd-{version}", lambda: why_etcd_unavailable(version, build=build))


def _succeeds(*command: str) -> bool:
    if shutil.which(command[0]) is None:
        return False
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def _why_no_mounts() -> str:
    mount = ("mount", "-t", "tmpfs", "none", tempfile.gettempdir())
    return "" if _succeeds("unshare", "--mount", *mount) else "run as root, with util-linux"


def _why_no_user_namespaces() -> str:
    works = _succeeds("unshare", "--user", "--map-root-user", "--mount", "true")
    return "" if works else "this user cannot create them with util-linux's unshare"


ETCD: Final = real_etcd(OLDER_ETCD, build=False)
ROOT_USER: Final = Requirement("root", lambda: "" if os.geteuid() == 0 else "run as root")
MOUNTS: Final = Requirement("mounts", _why_no_mounts)
LOOP_DEVICES: Final = Requirement(
    "loop-devices", lambda: "" if _succeeds("losetup", "--find") else "run as root, with /dev/loop-control"
)
USER_NAMESPACES: Final = Requirement("user-namespaces", _why_no_user_namespaces)
NETWORK_NAMESPACES: Final = Requirement("network-namespaces", why_namespaces_unavailable)
TUN_DEVICE: Final = Requirement("tun-device", why_no_slow_links)
# The requirements of ``harness.systemd.uplink``, beyond those of its machines.
UPLINK: Final = (
    Requirement("s3-server", why_no_bucket),
    program("nft", "nftables", also_in=["/usr/sbin"]),
    program("tinyproxy", "tinyproxy-bin"),
)


def pytest_configure(config: pytest.Config) -> None:
    for marker in (
        "requires(*requirements): skipped unless the machine has them",
        "dqlite_only: skipped when KIT_PRODUCT=etcd runs the tests against the real etcd",
    ):
        config.addinivalue_line("markers", marker)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    return (yield from _skip_on_missing_tool())


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_setup")
def pytest_runtest_setup_fixtures() -> Generator[None, None, None]:
    return (yield from _skip_on_missing_tool())


def _skip_on_missing_tool() -> Generator[None, None, None]:
    try:
        return (yield)
    except NotBuilt as error:
        requires(unavailable(error.requirement, error))
    except NotInClone as error:
        requires(unavailable("released-commits", error))
    except NoCompiler as error:
        requires(unavailable("c-compiler", error))


def pytest_runtest_setup(item: pytest.Item) -> None:
    # This runs before pytest sets up fixtures.
    if under_test().name == "etcd":
        if marker := item.get_closest_marker("dqlite_only"):
            not_applicable(marker.args[0] if marker.args else "the test is specific to dqlite_py")
        if item.get_closest_marker("process"):
            requires(ETCD)
    for marker in item.iter_markers("requires"):
        requires(*marker.args)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> Generator[None, None, None]:
    """List the missing requirements, and fail the run if any of them is not allowed."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None:
        _report_missing(session, reporter)
    return (yield)


def _report_missing(session: pytest.Session, reporter: pytest.TerminalReporter) -> None:
    missing = missing_requirements(str(report.longrepr[2]) for report in reporter.stats.get("skipped", ()))
    if not missing:
        return
    allowed_file = session.config.getoption("--allowed-skips")
    patterns = ["*"] if allowed_file is None else allowed_patterns(allowed_file)
    reporter.write_line("")
    reporter.section("skipped for missing requirements")
    for one in missing:
        is_allowed = _matches(one.name, patterns)
        verdict = "" if is_allowed else "NOT ALLOWED: "
        reporter.write_line(f"{one.tests:5}  {verdict}{one.name}: {one.reason}", red=not is_allowed)
        if not is_allowed and session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED


def allowed_patterns(path: Path) -> list[str]:
    """Return the shell-style patterns in a file: one on each line, and ``#`` starts a comment."""
    return [word for line in path.read_text().splitlines() for word in line.split("#")[0].split()]


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
