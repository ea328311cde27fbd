"""Decides which machines create, join or keep the cluster, and which software they get. This module is pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

_PACKAGE_NAME = re.compile(r"(?:.*/)?dqlite-py(?:_([^_/]+)_\w+\.deb|-([^-/]+)-\d+\.\w+\.rpm)")


class Refused(Exception):
    """The playbook must not begin."""


@dataclass(frozen=True)
class Machine:
    """The state that the module machine_info has read."""

    architecture: str = ""
    has_program: bool = False
    package_version: str = ""
    cluster_id: str = ""  # empty if the member has no data
    has_cluster_init: bool = False
    is_joining: bool = False  # a join has begun, but is not complete
    is_member_running: bool = False
    k3s_path: str = ""
    k3s_version: str = ""
    k3s_sha256: str = ""
    has_k3s_server: bool = False
    has_k3s_agent: bool = False
    has_k3s_data: bool = False
    has_k3s_settings: bool = False
    is_k3s_running: bool = False


@dataclass(frozen=True)
class Software:
    """The inventory's choices for one host. The files are on the control node."""

    package: str = ""
    k3s_version: str = ""
    k3s_binary: str = ""
    k3s_sha256: str = ""
    k3s_installer: str = ""
    k3s_images: str = ""


@dataclass(frozen=True)
class Host:
    """A host of the inventory. ``machine`` is None if it could not be inspected."""

    name: str
    is_server: bool
    is_selected: bool  # --limit includes it
    machine: Machine | None
    software: Software

    @property
    def is_new(self) -> bool:
        """Whether the inspected machine still has to create or join the cluster."""
        return self.machine.is_joining or not (
            self.machine.cluster_id if self.is_server else self.machine.has_k3s_agent
        )

    @property
    def has_other_package(self) -> bool:
        """Whether the inventory names a package that the inspected server does not have."""
        if not (self.is_server and self.software.package):
            return False
        return _package_version(self.software.package) != self.machine.package_version.replace("~", ".")

    @property
    def has_other_k3s(self) -> bool:
        """Whether the inventory names a k3s that the inspected machine does not have."""
        if self.software.k3s_binary:
            return self.software.k3s_sha256 != self.machine.k3s_sha256
        return self.software.k3s_version not in ("", self.machine.k3s_version)


def plan(playbook: str, hosts: Sequence[Host]) -> dict[str, Any]:
    """Return the plan for the playbook site, upgrade or reboot. Raises Refused.

    ``hosts`` are all servers and the selected agents, in the order of the inventory. In the plan, ``founder`` is the
    server that creates the cluster, if any, and ``contact`` is the one that provides the address and the token.
    """
    _check_hosts(playbook, hosts)
    known = [host for host in hosts if host.machine]
    members = [host for host in known if host.is_server and not host.is_new]
    selected = [host for host in known if host.is_selected]
    new = [host for host in selected if host.is_new]
    if members:
        contact = max(members, key=lambda host: (host.machine.is_member_running, host.machine.is_k3s_running))
    elif playbook == "site":
        contact = _choose_founder(hosts)
    else:
        raise Refused("No server that could be inspected is a member of a cluster")
    outdated = [host for host in known if not host.is_new and (host.has_other_package or host.has_other_k3s)]
    warnings = []
    if playbook == "site" and outdated:
        text = f"The inventory names another version of dqlite-py or k3s than is installed on {_names(outdated)}"
        remedy = "Correct the inventory, or run the playbook dqlite_py.k3s.upgrade"
        if new and all(member in outdated for member in members):
            raise Refused(f"{text}, so {_names(new)} would differ from the cluster. {remedy}")
        warnings.append(f"{text}. {remedy}")
    elif playbook != "site" and new:
        warnings.append(f"Skipping {_names(new)}, which the playbook dqlite_py.k3s.site has not added yet")
    changing = [host for host in selected if playbook == "site" or (playbook == "upgrade" and not host.is_new)]
    return {
        "founder": "" if members else contact.name,
        "contact": contact.name,
        "new_hosts": [host.name for host in new],
        "is_serving": len(members) > 1 or any(host.machine.has_k3s_data for host in members),
        "hosts": {host.name: _needs(host, contact, may_upgrade=playbook == "upgrade") for host in changing},
        "notices": warnings,
    }


def _check_hosts(playbook: str, hosts: Sequence[Host]) -> None:
    if not any(host.is_server for host in hosts):
        raise Refused("The inventory has no host in the group `server`")
    if playbook != "site" and (missing := [host for host in hosts if host.is_selected and not host.machine]):
        raise Refused(f"Cannot inspect {_names(missing)}. Repair that, or exclude it with --limit")
    known = [host for host in hosts if host.machine]
    for host in known:
        if host.machine.has_k3s_agent if host.is_server else host.machine.has_k3s_server:
            raise Refused(f"{host.name} has k3s in another role than its group. Correct the group, or uninstall k3s")
    clusters = {host.name: host.machine.cluster_id for host in known if host.is_server and host.machine.cluster_id}
    if len({*clusters.values()}) > 1:
        listed = ", ".join(f"{name} to {cluster}" for name, cluster in clusters.items())
        raise Refused(f"The servers belong to different clusters: {listed}. Run `dqlite-py status` on each one")


def _choose_founder(hosts: Sequence[Host]) -> Host:
    """Return the server that creates the cluster, if no host has a trace of an existing one."""
    servers = [host for host in hosts if host.is_server]
    if unknown := [host for host in servers if not host.machine]:
        raise Refused(f"Cannot inspect {_names(unknown)}, which may hold the cluster, so no new cluster is created")
    if used := [host for host in hosts if host.machine and _has_had_cluster(host.machine)]:
        raise Refused(
            f"No server has the cluster's data, but k3s or a join has run on {_names(used)}, so no new cluster is "
            "created. Add the cluster's servers to the inventory, restore a backup (docs/disaster-recovery.md), "
            "convert that k3s (docs/k3s.md), or uninstall it"
        )
    # After an interrupted run, the service of the earlier founder can start at any time.
    founder = max(servers, key=lambda host: (host.machine.has_cluster_init, host.is_selected))
    if not founder.is_selected:
        raise Refused(f"The cluster does not exist yet. Include {founder.name} in --limit, so that it creates it")
    return founder


def _has_had_cluster(machine: Machine) -> bool:
    is_running = machine.is_member_running or machine.is_k3s_running  # their data may be in other directories
    return is_running or machine.is_joining or machine.has_k3s_data or machine.has_k3s_agent


def _needs(host: Host, contact: Host, *, may_upgrade: bool) -> dict[str, Any]:
    """Return the host's software, and which parts of it are installed now."""
    machine, software, may_replace = host.machine, host.software, may_upgrade or host.is_new
    if host.is_server and not (machine.has_program or software.package):
        raise Refused(f"{host.name} needs dqlite-py. Set dqlite_py_package in the inventory")
    if not (software.k3s_binary or software.k3s_version or machine.k3s_sha256):
        if not contact.machine.k3s_version:
            raise Refused(f"{host.name} needs k3s. Set dqlite_py_k3s_version or dqlite_py_k3s_binary in the inventory")
        host = replace(host, software=replace(software, k3s_version=contact.machine.k3s_version))
    needs_package = host.has_other_package and (may_replace or not machine.has_program)
    if needs_package and re.match(r"0\.[0-5]\.", _package_version(software.package)):
        raise Refused(f"The playbooks install only dqlite-py 0.6.0 or later, and not {software.package}")
    return {
        **asdict(host.software),
        "needs_package": needs_package,
        "needs_k3s": host.has_other_k3s and (may_replace or not machine.k3s_sha256),
        "needs_installer": not machine.has_k3s_server if host.is_server else host.is_new,
    }


def _package_version(path: str) -> str:
    """The name is the only source that needs neither dpkg nor rpm on the control node."""
    if not (match := _PACKAGE_NAME.fullmatch(path)):
        raise Refused(f"dqlite_py_package: {path} must keep its original name, such as dqlite-py_0.6.0_amd64.deb")
    return (match[1] or match[2]).replace("~", ".")


def _names(hosts: Sequence[Host]) -> str:
    return ", ".join(host.name for host in hosts)
