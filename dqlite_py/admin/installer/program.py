"""Finds the program that a service will run, and hands over to install.sh if it must be installed first."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import dqlite_py
from dqlite_py.admin.installer.arguments import Request, command_name
from dqlite_py.admin.installer.layout import SCRIPT_PREFIX, Program
from dqlite_py.errors import StartRefused

# install.sh is at the root of a checkout, or inside the installed package.
_PACKAGE: Final = Path(dqlite_py.__file__).parent
_CHECKOUT_SCRIPT: Final = _PACKAGE.parent / "install.sh"
_INSTALLED_SCRIPT: Final = _PACKAGE / "install.sh"


def program_to_install(request: Request, words: Sequence[str]) -> Program:
    """Return the running program. If the service needs another, replace this process by ``install.sh WORDS``."""
    if not os.environ.get("INSTALL_DQLITE_PY_PROGRAM") and (request.source or _is_development_checkout()):
        script = _CHECKOUT_SCRIPT if _CHECKOUT_SCRIPT.exists() else _INSTALLED_SCRIPT
        environment = {"INSTALL_DQLITE_PY_AS": command_name(os.environ), **os.environ}
        os.execvpe("sh", ["sh", str(script), *words], environment)  # noqa: S606, S607
    return _own_program()


def program_to_upgrade_to() -> Program:
    """Return the running program. Raises StartRefused if it is not in a lasting place."""
    is_temporary = Program(Path(sys.prefix)).is_bundle and bool(os.environ.get("INSTALL_DQLITE_PY_SOURCE"))
    if is_temporary or _is_development_checkout():
        raise StartRefused(reason="this program is not installed yet; run `service install` without flags instead")
    return _own_program()


def _is_development_checkout() -> bool:
    return _CHECKOUT_SCRIPT.exists() and Path(sys.prefix) != SCRIPT_PREFIX


def _own_program() -> Program:
    program = Program(Path(os.path.abspath(os.environ.get("INSTALL_DQLITE_PY_PROGRAM") or sys.prefix)))
    if str(program.prefix) == sys.base_prefix and not program.is_bundle:
        raise StartRefused(
            reason="the service needs its own virtual environment; create one with `python3 -m venv "
            "/opt/dqlite-py`, and install dqlite_py with /opt/dqlite-py/bin/pip"
        )
    return program
