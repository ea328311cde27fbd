"""Servers in a private network namespace, where every port is free and unreachable from outside."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from harness.processes import run

_OWN_ROOT = () if os.getuid() == 0 else ("--user", "--map-root-user")
_SET_UP = 'ip link set lo up && {steps} exec "$@"'


@cache
def can_create_namespaces() -> bool:
    """Return whether this user may create network namespaces."""
    return run(in_new_namespace(["true"])).returncode == 0


def in_new_namespace(
    command: Sequence[str], *, ipv6: bool = True, hosts: Path | None = None, name: str = "apart"
) -> list[str]:
    """Wrap ``command`` so that it runs in a new network namespace with only a loopback interface.

    ``ipv6=False`` disables IPv6 there. ``hosts`` replaces /etc/hosts, and ``name`` is the host
    name.
    """
    steps = f"hostname {name} && "
    if not ipv6:
        steps += "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6 && "
    if hosts is not None:
        steps += f"mount --bind '{hosts}' /etc/hosts && "
    shell = ["sh", "-c", _SET_UP.format(steps=steps), "sh"]
    return ["unshare", *_OWN_ROOT, "--net", "--mount", "--uts", *shell, *command]


def in_namespace_of(pid: int, command: Sequence[str]) -> list[str]:
    """Wrap ``command`` so that it runs in the network namespace of the process ``pid``."""
    entered = ["--user", "--preserve-credentials"] if _OWN_ROOT else []
    return ["nsenter", f"--target={pid}", *entered, "--net", *command]
