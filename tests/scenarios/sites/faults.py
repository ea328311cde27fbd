"""Faults that break a working site. Each function raises Finding unless ``status`` then fails."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from harness.processes import eventually
from harness.systemd.machine import SystemdMachine
from tests.scenarios.sites import retention, settings
from tests.scenarios.sites.backups import becomes_empty, copy_of
from tests.scenarios.sites.checks import SETTLE_TIMEOUT_S, false_alarms, status_errors
from tests.scenarios.sites.site import Finding, Site
from tests.scenarios.sites.stores import Store

_SAMPLES = 4
_DAMAGE_TIMEOUT_S = 150  # a server may have to download the snapshots through a slow uplink
_DAMAGE_ATTEMPTS = 3
_BACKUP_TIMEOUT_S = 360  # the longest delay of a retry, and the schedule


def require_reported_crashes(site: Site, machine: SystemdMachine) -> None:
    """``status`` must fail in each phase of a k3s that keeps crashing, also while systemd calls it active."""
    restarts = "systemctl show --value --property NRestarts k3s"
    eventually(lambda: int(machine.check_output(restarts)) >= 2, "k3s crashes twice", 2 * SETTLE_TIMEOUT_S, 1.0)
    for _ in range(_SAMPLES):
        if not status_errors(site, machine):
            raise Finding(f"{machine.name}: k3s keeps crashing, but `status` exits with 0")
        time.sleep(2)


def crash_k3s(site: Site) -> None:
    machine = site.servers[-1]
    typo = machine.path / "etc/rancher/k3s/config.yaml.d/typo.yaml"
    typo.write_text(f"kube-scheduler-arg: [{settings.MISTYPED_FLAG}=true]\n")
    site.run(machine, "systemctl restart k3s")  # it resets the count of restarts
    require_reported_crashes(site, machine)
    typo.unlink()
    site.run(machine, "systemctl restart k3s")
    _require_recovery(site, 2 * SETTLE_TIMEOUT_S)


def damage_backups(site: Site) -> None:
    def invert_a_byte(store: Store, name: str, content: bytes) -> None:
        middle = len(content) // 2
        store.write(name, content[:middle] + bytes([content[middle] ^ 0xFF]) + content[middle + 1 :])

    _spoil_snapshots(site, "damaged", invert_a_byte)


def delete_backups(site: Site) -> None:
    _spoil_snapshots(site, "deleted", lambda store, name, _: store.delete(name))


def _spoil_snapshots(site: Site, adjective: str, spoil: Callable[[Store, str, bytes], None]) -> None:
    """Leave one destination without a good snapshot. A server that always saves a new one need not report that."""
    machine, store = site.servers[0], site.current_stores()[-(site.plan.seed % 2) * (site.row["mirror"] == "bucket")]

    def snapshot_names() -> set[str]:
        names = store.names()
        return {one.name for kind in ("scheduled", "base") for one in retention.snapshots(names, kind)}

    def silence() -> list[str]:
        return [] if status_errors(site, machine) else [f"all snapshots in {store.label} are {adjective}"]

    _require_recovery(site, SETTLE_TIMEOUT_S)
    spoiled: set[str] = set()
    for _ in range(_DAMAGE_ATTEMPTS):
        files = copy_of(store)
        for name in (snapshot_names() & files.keys()) - spoiled:
            site.note(f"{name} in {store.label} is now {adjective}")
            spoil(store, name, files[name])
            spoiled.add(name)
        if not (problems := becomes_empty(silence, _DAMAGE_TIMEOUT_S)):
            return
        if snapshot_names() <= spoiled:
            raise Finding(f"{problems[0]}, but `status` exits with 0")


def lose_destination(site: Site) -> None:
    machine = site.servers[0]

    def silence() -> list[str]:
        time.sleep(5)
        return [] if status_errors(site, machine) else ["no backup reaches its destination, but `status` exits with 0"]

    with _unmounted_share(site, machine) if site.row["destination"] == "share" else site.uplink.outage():
        site.note("the destination is lost")
        if problems := becomes_empty(silence, _BACKUP_TIMEOUT_S):
            raise Finding(*problems)
    _require_recovery(site, _BACKUP_TIMEOUT_S)


@contextmanager
def _unmounted_share(site: Site, machine: SystemdMachine) -> Iterator[None]:
    """Take a machine's share away during the block. No file may then be saved on the disk below its mount point."""
    machine.check_output(f"umount --lazy {settings.MOUNT_POINT}")
    yield
    if files := [one.name for one in (machine.path / settings.MOUNT_POINT[1:]).rglob("*") if one.is_file()]:
        raise Finding(f"{machine.name} has saved {files[0]} below the mount point of the missing share")
    site.mount_share(machine)


def _require_recovery(site: Site, timeout_s: float) -> None:
    if problems := becomes_empty(lambda: false_alarms(site), timeout_s):
        raise Finding(*problems)


FAULTS: dict[str, Callable[[Site], None]] = {
    "k3s-crashes": crash_k3s,
    "backups-damaged": damage_backups,
    "backups-deleted": delete_backups,
    "destination-lost": lose_destination,
}
