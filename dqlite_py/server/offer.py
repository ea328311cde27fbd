"""Collects the settings that this member offers to joining machines."""

from __future__ import annotations

import os
import re
from contextlib import suppress

from dqlite_py.errors import DqliteError
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.config.inheritance import K3S_VERSION_FILE, PUBLIC_VARIABLES, Offer, find_k3s_release


def read_offer(config: ServerConfig) -> Offer:
    """Return the offer. It does not access the backup destinations, which may hang."""
    from dqlite_py.backup.storage.encryption import PLAINTEXT, parse_recipients  # a witness does not need these modules
    from dqlite_py.backup.storage.mounts import recorded_mount_points

    flags, release = dict(config.inheritable_flags), ""
    if flags.get("snapshot-recipients"):
        with suppress(DqliteError):  # the joining machine then names the file that it lacks
            flags["snapshot-recipients"] = ",".join(parse_recipients(config.snapshots.recipients)) or PLAINTEXT
    with suppress(OSError), open(K3S_VERSION_FILE, errors="replace") as file:  # the machine may have no k3s
        release = find_k3s_release(file.read())
    mounts = {name: point for name, point in recorded_mount_points(config.member.data_dir).items() if name in flags}
    variables = {name: value for name, value in os.environ.items() if name.startswith("AWS_") and value}
    # A URL may contain a password.
    public = {
        name: value for name, value in variables.items() if re.fullmatch(PUBLIC_VARIABLES, name) and "@" not in value
    }
    return Offer(flags, mounts, public, sorted(variables.keys() - public), release, _backup_mounts(config))


def _backup_mounts(config: ServerConfig) -> list[str]:
    """This process's own table would list the mounts of its sandbox."""
    from pathlib import Path  # a server starts without these modules

    from dqlite_py.lib.system.mount_table import innermost, mount_points

    points, places = mount_points("/proc/1/mounts"), (config.snapshots.directory, config.snapshots.mirror)
    found = {innermost(points, Path(place)) for place in places} - {innermost(points, Path(config.member.data_dir))}
    return sorted(str(point) for point in found if point)
