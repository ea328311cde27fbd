"""The package as an application sees it: its names, types, version and dependencies."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.version import Version

import dqlite_py
from dqlite_py import client
from dqlite_py.version import PRODUCT_VERSION, RELEASE
from harness import REPOSITORY
from tests.kit.requirements import require_module

# mypy reports an error where a comment expects one that does not occur.
USER_PROGRAM = """
from typing import assert_type

import dqlite_py
from dqlite_py import *


class Own(dqlite_py.Connection): ...


connection = dqlite_py.connect("dqlite://host/app")
assert_type(connection, Connection)
assert_type(connection.cursor(), dqlite_py.Cursor)
assert_type(connection.execute("SELECT 1"), dqlite_py.Cursor)
assert_type(connection.changes(), dqlite_py.Feed)
assert_type(connect("dqlite://host/app", factory=Own), Own)
assert_type(dqlite_py.__version__, str)
dqlite_py.conect("dqlite://host/app")  # type: ignore[attr-defined]
connection.cursor().fetch_all()  # type: ignore[attr-defined]
connection.execute(1)  # type: ignore[arg-type]


async def main() -> None:
    async with dqlite_py.aconnect("dqlite://host/app") as connection:
        assert_type(await connection.execute("SELECT 1"), dqlite_py.AsyncCursor)
"""
NODE_PROGRAM = 'assert_type(dqlite_py.Node("data").connect("app"), Connection)\n'
# To save time, the quick run does not follow imports from the driver into the server.
DRIVER_ONLY = "[mypy-dqlite_py.server.embedded.*]\nfollow_imports = skip\n"
HOME_ASSISTANT = "homeassistant==2025.4.4"


def run_python(*arguments: str | Path, cwd: Path = REPOSITORY) -> str:
    done = subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_dir_and_star_import_give_the_public_names() -> None:
    imported: dict[str, object] = {}
    exec("from dqlite_py import *", imported)
    public = {*client.__all__, "Node", "redirect"}
    assert imported.keys() - {"__builtins__"} == public
    assert all(imported[name] is getattr(client, name) for name in client.__all__)
    assert {name for name in dir(dqlite_py) if not name.startswith("__")} == public
    assert "__version__" in dir(dqlite_py)
    assert not hasattr(dqlite_py, "conect")


def test_the_server_does_not_import_the_driver() -> None:
    program = "import json, sys, dqlite_py.cli.process; dir(dqlite_py); dqlite_py.__version__"
    modules = json.loads(run_python("-c", f"{program}; print(json.dumps([*sys.modules]))"))
    assert "dqlite_py.server.server" in modules
    assert "dqlite_py.client" not in modules


@pytest.mark.ci
@pytest.mark.parametrize("with_node", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_type_checker_sees_real_types(with_node: bool, tmp_path: Path) -> None:
    """mypy finds the package among the installed ones, so this also depends on py.typed."""
    require_module("mypy")
    (tmp_path / "program.py").write_text(USER_PROGRAM + NODE_PROGRAM * with_node)
    (tmp_path / "mypy.ini").write_text("[mypy]\nstrict = true\n" + DRIVER_ONLY * (not with_node))
    run_python("-m", "mypy", "--cache-dir=/dev/null", "program.py", cwd=tmp_path)


def test_the_version_is_normalized_and_heads_the_changelog() -> None:
    assert dqlite_py.__version__ == PRODUCT_VERSION == str(Version(PRODUCT_VERSION))
    assert re.fullmatch(r"\d+\.\d+\.\d+(\.dev0)?", RELEASE)
    newest = re.findall(r"^## (\S+)", (REPOSITORY / "CHANGELOG.md").read_text(), re.MULTILINE)[0]
    assert newest == ("Unreleased" if Version(RELEASE).is_devrelease else RELEASE)


def resolve(directory: Path, requirements: list[str], *options: str) -> str:
    """Resolve ``requirements`` together with those of the driver and its SQLAlchemy dialect."""
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["sqlalchemy"], *requirements]
    (directory / "requirements.in").write_text("\n".join(wanted))
    return run_python("-m", "uv", "pip", "compile", "--quiet", *options, "requirements.in", cwd=directory)


@pytest.mark.long
def test_the_driver_can_be_installed_beside_home_assistant(tmp_path: Path) -> None:
    """Home Assistant pins its own dependencies, and constrains those of its integrations."""
    require_module("uv")
    python = "--python-version=3.13.2"
    run_python("-m", "pip", "download", "--no-deps", python, HOME_ASSISTANT, cwd=tmp_path)
    with zipfile.ZipFile(next(tmp_path.glob("homeassistant-*.whl"))) as wheel:
        constraints = wheel.extract("homeassistant/package_constraints.txt", tmp_path)
    assert "cryptography==44.0.1" in resolve(tmp_path, [HOME_ASSISTANT], python, f"--constraint={constraints}")


@pytest.mark.long
@pytest.mark.parametrize("python", ["3.11", "3.13"])
@pytest.mark.parametrize("platform", ["aarch64-apple-darwin", "x86_64-apple-darwin", "x86_64-pc-windows-msvc"])
def test_all_dependencies_have_wheels_for_macos_and_windows(platform: str, python: str, tmp_path: Path) -> None:
    require_module("uv")
    resolve(tmp_path, [], f"--python-platform={platform}", f"--python-version={python}", "--only-binary=:all:")
