"""The network of emulated machines: a bridge in a namespace that has no link to any other."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

CLIENT_ADDRESS = "10.0.0.254"


class Network:
    """``launcher`` is the command prefix that runs a program of the host in this network, at ``CLIENT_ADDRESS``."""

    def __init__(self, namespace: str) -> None:
        self.launcher = ["ip", "netns", "exec", namespace]
        self._configure("link add bridge0 address 02:00:00:00:00:fe up type bridge")
        self._configure(f"address add {CLIENT_ADDRESS}/24 dev bridge0")

    def add_port(self, name: str) -> None:
        """Connect a new TAP device to the bridge."""
        self._configure(f"tuntap add dev {name} mode tap")
        self._configure(f"link set dev {name} master bridge0 up")

    def _configure(self, words: str) -> None:
        subprocess.run([*self.launcher, "ip", *words.split()], check=True)


@contextmanager
def isolated_network() -> Iterator[Network]:
    namespace = f"dqlite-{os.getpid()}-emulated-{os.urandom(2).hex()}"
    subprocess.run(["ip", "netns", "add", namespace], check=True)
    try:
        yield Network(namespace)
    finally:
        subprocess.run(["ip", "netns", "del", namespace], check=True)
