"""``service rejoin``: the recovered cluster as a member sees it. ``procedures.Destination`` has the contracts."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer.installed import config_file_of, server_config
from dqlite_py.admin.installer.k3s.configuration import K3s
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.old_data import set_aside
from dqlite_py.admin.installer.role import has_generated_command, joining_flags, make_joiner
from dqlite_py.admin.installer.service_unit import SystemdUnit
from dqlite_py.admin.installer.steps import say
from dqlite_py.admin.recovery import member_files
from dqlite_py.admin.recovery.decisions import Observation, require_free_place
from dqlite_py.admin.recovery.machine import InstalledMachine, local_url
from dqlite_py.admin.recovery.observations import observe_server
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import Endpoint, ServerConfig
from dqlite_py.server.restore_source import destinations

_NEW_MEMBER_BYTES: Final = 2 << 20  # for the first log segment and the state files


def joining_config(layout: Layout, unit: SystemdUnit, server: str) -> ServerConfig:
    """Return the configuration with which the service will rejoin a cluster.

    ``server`` holds that cluster's URLs, separated by commas. If it is empty, the service's
    configured URLs are used. Raises StartRefused if no URL is known. Also raises it if the user
    must edit the service's settings, because the installer did not generate them.
    """
    is_generated = has_generated_command(layout, unit)
    if server and is_generated:
        return server_config(unit, joining_flags(layout, unit, server))
    config = server_config(unit, unit.flags)
    wanted = {str(Endpoint.parse("server", url)) for url in server.split(",") if url}
    if config.join.server and wanted <= {*config.join.server}:
        return config
    if is_generated:
        raise StartRefused(reason="pass --server URL with the client URL of the server that was reset or restored")
    raise StartRefused(
        reason=f"in {config_file_of(unit) or 'the ExecStart= of ' + unit.name}, set `server` to "
        f"{server or 'the URL of the recovered server'} and remove `cluster-init`; then repeat "
        "this command"
    )


class RecoveredCluster:
    """The cluster at the machine's ``--server``. ``outdated_unit`` is a unit that must get that flag."""

    def __init__(self, machine: InstalledMachine, outdated_unit: SystemdUnit | None) -> None:
        self._machine = machine
        self._outdated_unit = outdated_unit

    def observe(self) -> Observation:
        """Look for another cluster, and otherwise for a command that is creating one."""
        machine, config = self._machine, self._machine.config
        own_url = local_url(config.member.listen_client_urls)
        return observe_server(machine.survey, machine.state(), own_url, config.join.server)

    def check(self, server: Observation) -> None:
        """Check that the name and the address are free, and that the new data fits, as far as its size is known."""
        directory, own = self._machine.directory, self._machine.config.member
        # A server that follows its address joins with the one that its machine has then.
        require_free_place(own.name, "" if own.follows_address else own.advertise_peer_urls[0], server)
        if self._machine.k3s and server.cluster_id == member_files.cluster_id(directory):
            _require_own_node(self._machine.k3s, server)
        needed_bytes = _NEW_MEMBER_BYTES + (server.announcement.data_bytes if server.announcement else 0)
        if directory.exists() and shutil.disk_usage(directory).free < needed_bytes:
            raise StartRefused(
                reason=f"not enough disk space in {directory}: {(needed_bytes >> 20) + 1} MiB needed beside the old "
                "data. Free some space, for example by deleting its before-* directories, and repeat the command"
            )

    def prepare_join(self) -> None:
        """Change the unit first, because an empty directory with the old flags could create a cluster."""
        machine = self._machine
        if self._outdated_unit:
            make_joiner(machine.layout, self._outdated_unit, ",".join(machine.config.join.server))
        backups = [Path(one) for one in destinations(machine.config) if "://" not in one]
        if aside := set_aside(machine.directory, "before-rejoin", backups):
            say(f"The previous data is kept in {aside}. Delete it when no longer needed.")


def _require_own_node(k3s: K3s, server: Observation) -> None:
    """Refuse the k3s settings that a clone has from its original."""
    hosts = {urlsplit(url).hostname for one in server.members for url in one.peer_urls}
    for name, taken in (("node-name", {one.name for one in server.members}), ("node-ip", hosts)):
        if value := next((one for one in k3s.items(name) if one in taken), ""):
            raise StartRefused(
                reason=f"k3s's {name} {value} in {k3s.origin(name)} belongs to another member, so nothing was changed. "
                "Change it, and repeat this command"
            )
