"""Installations take the dependencies that dqlite_py/requirements pins, and no other files."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from deploy.pin_requirements import PINS, all_requirements, features, groups
from dqlite_py.admin.installer.dependencies import EXTRAS, install_wheels
from dqlite_py.admin.installer.layout import Program
from dqlite_py.errors import StartRefused
from harness import REPOSITORY
from harness.systemd.machine import booted
from tests.admin.installer.features import Build
from tests.admin.installer.roots import SYSTEMD_MACHINES, wheel_of_checkout, wheels
from tests.kit.requirements import requires

PIN = re.compile(r"([\w-]+)==(\S+)(?: ;[^\\\n]+)?(?: *\\\n +--hash=sha256:[0-9a-f]{64})+\n")
INSTALL = "INSTALL_DQLITE_PY_SKIP_START=true sh install.sh --cluster-init --source"


def pinned(group: str) -> dict[str, str]:
    _header, text = (PINS / f"{group}.txt").read_text().split("\n", 1)
    assert PIN.sub("", text) == "", "every line belongs to a version with hashes"
    return dict(PIN.findall(text))


@pytest.mark.parametrize("group", groups())
def test_the_pins_satisfy_pyproject(group: str) -> None:
    versions = pinned(group)
    for requirement in map(Requirement, groups()[group]):
        version = versions.get(canonicalize_name(requirement.name))
        assert version, f"{requirement} is not pinned: run `make pins`"
        assert version in requirement.specifier, f"{requirement} is not met: run `make pins`"


def test_the_builds_install_and_test_every_listed_feature() -> None:
    assert (PINS / "all.txt").read_text() == all_requirements(), "run `make pins`"
    assert {extra.group for extra in EXTRAS} <= {*features()}
    assert all(hasattr(Build, f"use_{feature}") for feature in features())


def test_the_groups_agree_on_shared_packages() -> None:
    pins = {pin for group in groups() for pin in pinned(group).items()}
    assert len(pins) == len(dict(pins))


def test_unpinned_extras_have_the_bounds_of_pyproject() -> None:
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    for extra in EXTRAS:
        assert project["optional-dependencies"][extra.group] == [extra.requirement]


@pytest.fixture
def source_only(tmp_path: Path) -> list[str]:
    """Return pip's arguments for a package that has no wheel. Its build creates the file ``built``, and fails."""
    (source := tmp_path / "native-1.0").mkdir()
    build_system = "[build-system]\nrequires = []\nbuild-backend = 'compiler'\nbackend-path = ['.']\n"
    (source / "pyproject.toml").write_text(build_system)
    (source / "compiler.py").write_text(f"open({str(tmp_path / 'built')!r}, 'w').close()\nraise SystemExit(1)\n")
    shutil.make_archive(str(tmp_path / "index" / source.name), "gztar", tmp_path, source.name)
    return ["--dry-run", "--no-index", f"--find-links={tmp_path / 'index'}", "native==1.0"]


@pytest.mark.ci
def test_a_missing_wheel_is_named_and_nothing_is_compiled(source_only: list[str], tmp_path: Path) -> None:
    program = Program(Path(sys.prefix))
    with pytest.raises(StartRefused, match=re.escape(f"no wheel of native==1.0 for {program.interpreter}")):
        install_wheels(program, source_only, {}, "failed").apply()
    assert not (tmp_path / "built").exists()


@pytest.mark.ci
def test_the_operator_can_allow_pip_to_compile(source_only: list[str], tmp_path: Path) -> None:
    with pytest.raises(StartRefused):
        install_wheels(Program(Path(sys.prefix)), source_only, {"INSTALL_DQLITE_PY_COMPILE": "true"}, "failed").apply()
    assert (tmp_path / "built").exists()


def test_an_unreachable_index_is_not_mistaken_for_a_missing_wheel(monkeypatch: pytest.MonkeyPatch) -> None:
    errors = "WARNING: Retrying (Retry(total=0)) after a timeout\nERROR: No matching distribution found for h11\n"
    monkeypatch.setattr(subprocess, "run", lambda words, **_: subprocess.CompletedProcess(words, 1, stderr=errors))
    with pytest.raises(StartRefused) as refusal:
        install_wheels(Program(Path(sys.prefix)), ["h11"], {}, "failed").apply()
    assert refusal.value.reason == "failed"


@pytest.fixture
def packages(tmp_path: Path) -> Path:
    """Return a copy of all pinned wheels that a test may change."""
    requires(*SYSTEMD_MACHINES)
    return Path(shutil.copytree(wheels(), tmp_path / "wheels"))


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("package", "source"), [("h11", "wheel"), ("hatchling", "/srv/dqlite_py"), ("h11", "git+file:///srv/dqlite_py")]
)
def test_a_changed_package_is_refused(package: str, source: str, packages: Path, tmp_path: Path) -> None:
    (changed,) = packages.glob(f"{package}-*.whl")
    genuine = changed.read_bytes()
    with booted(1, tmp_path, packages) as (machine,):
        if source == "wheel":
            source = f"/own/{Path(wheel_of_checkout(packages, machine.path / 'own')).name}"
        with zipfile.ZipFile(changed, "a") as wheel:
            wheel.writestr(f"{package}/added.py", "")
        machine.check_output("git config --global safe.directory '*'")
        refused = machine.run(f"{INSTALL} {source}")
        assert refused.returncode == 1, refused
        assert "DO NOT MATCH THE HASHES" in refused.stderr
        assert not (machine.program / "bin/dqlite-py").exists()

        changed.write_bytes(genuine)
        machine.check_output(f"{INSTALL} {source}")
        frozen = machine.check_output("/opt/dqlite-py/bin/pip list --format=freeze")
        pairs = (line.split("==") for line in frozen.split())
        installed = {canonicalize_name(name): version for name, version in pairs}
        assert pinned("runtime").items() <= installed.items()
        assert installed.keys() - pinned("runtime").keys() <= {"dqlite-py", "pip", "setuptools"}
        assert not [*(machine.path / "tmp").glob("tmp*")]
