"""The kernel's notifications of network changes, in a network namespace of the test's own."""

from __future__ import annotations

import sys

from harness.processes import run
from tests.kit.requirements import NETWORK_NAMESPACES, require_program, requires

PROGRAM = """
import subprocess, sys
from dqlite_py.lib.system.interfaces import NetworkChanges

changes = NetworkChanges()
assert changes.may_have_changed()
for command in sys.argv[2:]:
    assert not changes.may_have_changed(), command
    subprocess.run([sys.argv[1], *command.split()], check=True)
    assert changes.may_have_changed(), command
"""


def test_each_change_is_reported_once() -> None:
    requires(NETWORK_NAMESPACES)
    unshare, ip = require_program("unshare", "util-linux"), require_program("ip", "iproute2", ["/usr/sbin"])
    commands = "address add 10.0.0.1/24 dev lo", "address delete 10.0.0.1/24 dev lo", "route add blackhole 10.1.0.0/16"
    result = run([unshare, "--net", sys.executable, "-c", PROGRAM, ip, *commands, "link set lo up"])
    assert result.returncode == 0, result.stderr
