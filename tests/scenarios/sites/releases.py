"""Frozen copies of the product's versions, and their installation on a machine without pip or a package build."""

from __future__ import annotations

import compileall
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from harness import REPOSITORY, released
from harness.systemd.machine import VERSION, SystemdMachine

MOUNT_POINT = "/srv/releases"
COMMITS = {"0.7.0": released.SEVENTH}
_PATHS_FILE = f"opt/dqlite-py/lib/python{VERSION}/site-packages/checkout.pth"
_PROGRAM = "/opt/dqlite-py/bin/dqlite-py"


@dataclass(frozen=True)
class Release:
    """The files of one version. The machines see their parent directory at ``MOUNT_POINT``."""

    directory: Path

    @classmethod
    def copy(cls, directory: Path, commit: str = "") -> Release:
        """Copy a commit, or else the checkout, which may then change during the run. Raises NotInClone."""
        if commit:
            shutil.copytree(released.source(commit), directory).chmod(0o755)
            archive = subprocess.check_output(["git", "archive", commit, "install.sh", "deploy"], cwd=REPOSITORY)
            subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
        else:
            for name in ("dqlite_py", "deploy/ansible", "deploy/packages"):
                shutil.copytree(REPOSITORY / name, directory / name)
            shutil.copy(REPOSITORY / "install.sh", directory)
        compileall.compile_dir(directory / "dqlite_py", quiet=2)  # the machines cannot write there
        return cls(directory)

    @property
    def on_machines(self) -> str:
        return f"{MOUNT_POINT}/{self.directory.name}"

    @property
    def version(self) -> str:
        return re.findall(r'(?m)^RELEASE\b.*"(.*)"', (self.directory / "dqlite_py/version.py").read_text())[0]

    @property
    def install_script(self) -> str:
        """The command that runs install.sh after ``select``."""
        return f"INSTALL_DQLITE_PY_PROGRAM=/opt/dqlite-py sh {self.on_machines}/install.sh"

    def select(self, machine: SystemdMachine) -> None:
        """Make the machine's linked program run this version, as pip would."""
        self._write_paths(machine.path)

    def build_package(self, folder: Path) -> str:
        """Build a .deb that does what ``select`` does, and has the real package's scripts. Return its name."""
        tree, name = folder / "package", f"dqlite-py_{self.version}_amd64.deb"
        self._write_paths(tree)
        scripts = {"DEBIAN/postinst": "after-installation.sh", "usr/bin/dqlite-py": "dqlite-py.sh"}
        for path, source in scripts.items():
            text = (self.directory / "deploy/packages" / source).read_text()
            (tree / path).parent.mkdir(parents=True)
            (tree / path).write_text(text.replace("/usr/lib/dqlite-py/bin/dqlite-py", _PROGRAM))
            (tree / path).chmod(0o755)
        fields = f"Package: dqlite-py\nVersion: {self.version.replace('.dev', '~dev')}\nArchitecture: all\n"
        (tree / "DEBIAN/control").write_text(f"{fields}Maintainer: tests\nDescription: a linked program\n")
        subprocess.run(["dpkg-deb", "--build", tree, folder / name], check=True, capture_output=True)
        return name

    def _write_paths(self, root: Path) -> None:
        (root / _PATHS_FILE).parent.mkdir(parents=True, exist_ok=True)
        (root / _PATHS_FILE).write_text(f"{self.on_machines}\n/srv/packages\n")
