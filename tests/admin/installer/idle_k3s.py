"""A stand-in for k3s that does nothing."""

from __future__ import annotations

from harness.systemd.k3s import CONFIG, K3S_DATA
from harness.systemd.machine import UNITS, SystemdMachine

K3S = "--k3s --k3s-installer /dev/shm/installer"


def add_idle_k3s(machine: SystemdMachine, flags: str = "") -> None:
    """Install a unit with k3s's name and ``flags``, whose program does nothing."""
    (machine.path / UNITS / "k3s.service").write_text(f"[Service]\nExecStart=/bin/true server {flags}\n")
    machine.check_output(f"touch /dev/shm/installer && mkdir -p {CONFIG}.d /{K3S_DATA}/db && systemctl daemon-reload")
