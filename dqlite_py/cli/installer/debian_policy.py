"""Debian's policy-rc.d, with which an operator forbids packages to start or stop services."""

from __future__ import annotations

import os
import subprocess
from typing import Final

from dqlite_py.cli.installer.layout import PRODUCT

POLICY_PROGRAM: Final = "/usr/sbin/policy-rc.d"
_ACTIONS: Final = {"start": "start", "stop": "stop", "restart": "restart", "try-restart": "restart"}
_ALLOWING_CODES: Final = (0, 1, 100, 104, 105)  # allowed, or the policy does not know the action or the unit


def is_forbidden(verb: str, unit: str) -> bool:
    """Return whether dpkg runs this program, and the policy does not allow ``systemctl VERB UNIT``."""
    is_under_dpkg = os.environ.get("DPKG_MAINTSCRIPT_PACKAGE") == PRODUCT
    if not (is_under_dpkg and verb in _ACTIONS and os.access(POLICY_PROGRAM, os.X_OK)):
        return False
    words = ["env", POLICY_PROGRAM, unit, _ACTIONS[verb]]  # env also runs a script without a #! line
    return subprocess.run(words, stdin=subprocess.DEVNULL, check=False).returncode not in _ALLOWING_CODES  # noqa: S603
