"""Every module of the package can be imported, including those that are only loaded by name."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
IMPORT_ALL = "import importlib, sys; print(len([importlib.import_module(name) for name in sys.argv[1:]]))"


def test_every_module_can_be_imported() -> None:
    paths = sorted(path.relative_to(ROOT) for path in (ROOT / "dqlite_py").rglob("*.py"))
    modules = [".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in paths]
    assert "dqlite_py.cli.snapshot" in modules
    # A process of its own keeps Django and the hook of `dqlite-py run` out of the other tests.
    command = [sys.executable, "-c", IMPORT_ALL, *modules]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (0, f"{len(modules)}\n"), result.stderr
