"""The backups of this machine's installed service, and the credentials for its buckets.

The ``snapshot`` commands use them by default. Each function reports its choice on standard error.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from dqlite_py.admin.installer.arguments import INSTANCE_VARIABLE
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.backup.formats import snapshot_names
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.errors import DqliteError
from dqlite_py.lib.config.inheritance import s3_variables
from dqlite_py.lib.system.escaping import printable

# Any of these variables selects credentials, so they must not be mixed with another set.
_CREDENTIALS: Final = frozenset(
    f"AWS_{name}"
    for name in (
        "ACCESS_KEY_ID",
        "SECRET_ACCESS_KEY",
        "SESSION_TOKEN",
        "PROFILE",
        "SHARED_CREDENTIALS_FILE",
        "WEB_IDENTITY_TOKEN_FILE",
    )
)
_OWN_CREDENTIALS_FILE: Final = "~/.aws/credentials"


@dataclass(frozen=True, slots=True)
class ServiceBackups:
    """The backup settings of an installed service."""

    unit: str
    locations: tuple[str, ...]  # the destination, and then the mirror if there is one
    variables: Mapping[str, str]
    data_directory: Path | None = None


@cache  # a command reads the settings once
def service_backups() -> ServiceBackups | None:
    """Return the backup settings of the installed service; None if there is none or they are unreadable."""
    from dqlite_py.admin.installer.installed import backup_destinations, installed_settings

    try:
        layout = Layout.of(os.environ.get(INSTANCE_VARIABLE, ""))
        if not layout.flags_file.exists() or (os.geteuid() and os.access(layout.state, os.W_OK)):  # the service's user
            return None
        if os.geteuid() != 0:
            _say(f"Only root can find the backups and credentials of {layout.unit}.")
            return None
        settings = installed_settings(layout)
    except (DqliteError, OSError) as error:
        _say(f"Cannot read the backup settings of the installed service: {error}")
        return None
    return ServiceBackups(layout.unit, backup_destinations(settings), settings.variables, settings.data_directory)


def service_cluster_ids() -> tuple[int, ...]:
    """Return the id of the installed service's cluster, and then its former ids; none without a member."""
    if (service := service_backups()) is None or service.data_directory is None:
        return ()
    from dqlite_py.admin.recovery import member_files  # it imports the whole server

    return member_files.own_cluster_ids(service.data_directory)


def service_destinations() -> tuple[str, ...]:
    """Return the directories and buckets of the installed service."""
    return service.locations if (service := service_backups()) else ()


def find_backups(directory: str) -> str:
    """Return the directory or bucket that a command reads: its ``--dir``, and by default the service's destination."""
    service = service_backups() if is_default_directory() else None
    return with_credentials(directory) if service is None else _use_destination(service)


def find_all_backups(directory: str, *, by_content: bool = False) -> list[str]:
    """Like ``find_backups``, but snapshots in the working directory follow the service's.

    A caller that recognizes snapshots ``by_content`` gets the working directory whatever its files are named.
    """
    service = service_backups() if is_default_directory() else None
    if service is None:
        return [with_credentials(directory)]
    is_searched = os.access(directory, os.R_OK) if by_content else _has_snapshots(directory)
    is_other = os.path.realpath(directory) != os.path.realpath(destination := _use_destination(service))
    return [destination, os.path.abspath(directory)] if is_searched and is_other else [destination]


def _use_destination(service: ServiceBackups) -> str:
    destination, *mirrors = service.locations
    mirror = "".join(f" For its mirror, pass --dir {one}." for one in mirrors)
    _say(f"Looking in {destination}, where {service.unit} keeps its backups.{mirror}")
    return with_credentials(destination)


def keep_directory(directory: str) -> str:
    """Return the value of ``--dir`` for a command that changes the service's backups only on request."""
    if is_default_directory() and (service := service_backups()):
        _say(f"Using the current directory. For the backups of {service.unit}, pass --dir {service.locations[0]}.")
    return with_credentials(directory)


def find_snapshot(path: str, directory: str) -> str:
    """Return the location of a backup that is given as a path, or as the name of a snapshot.

    A name is looked up in ``--dir``, and by default also among the service's backups. Raises
    SnapshotRefused, which names every place that was searched.
    """
    given = click.get_current_context().get_parameter_source("directory")
    if os.path.dirname(path) or (given is not ParameterSource.COMMANDLINE and os.path.exists(path)):
        return with_credentials(path)
    named = os.path.join(directory, path)
    if s3.is_s3_url(named) or os.path.exists(named):
        return with_credentials(named)
    service = service_backups() if is_default_directory() else None
    for location in service.locations if service else ():
        if storage.exists(found := with_credentials(os.path.join(location, path))):
            _say(f"Found {path} in {location}.")
            return found
    elsewhere = f", and {path} is not in {' or '.join(service.locations)}" if service else ""
    raise SnapshotRefused(
        reason=f"{printable(f'{named} does not exist{elsewhere}')}: check the name and --dir, or run `dqlite-py "
        "snapshot list` to see the snapshots"
    )


def with_credentials(location: str) -> str:
    """Return ``location``. If it is in one of the service's buckets, first adopt the service's S3 settings.

    The user's own variables and credentials take precedence, because the service's may allow only uploads.
    """
    service = service_backups() if s3.is_s3_url(location) else None
    if service is None or _bucket(location) not in map(_bucket, filter(s3.is_s3_url, service.locations)):
        return location
    has_own = not _CREDENTIALS.isdisjoint(os.environ) or os.path.exists(os.path.expanduser(_OWN_CREDENTIALS_FILE))
    names = {name for name in s3_variables(service.variables) if {name, name.swapcase()}.isdisjoint(os.environ)}
    if adopted := sorted(names - _CREDENTIALS if has_own else names):
        os.environ.update({name: service.variables[name] for name in adopted})
        _say(f"Using {', '.join(adopted)} of {service.unit}{', with your own credentials' if has_own else ''}.")
    return location


def _bucket(url: str) -> str:
    return s3.split_url(url)[0]


def _has_snapshots(directory: str) -> bool:
    return os.access(directory, os.R_OK) and bool(snapshot_names.list_snapshots(directory))


def is_default_directory() -> bool:
    """Return whether the user has named no directory, with ``--dir`` or its variable."""
    return click.get_current_context().get_parameter_source("directory") is ParameterSource.DEFAULT


def _say(text: str) -> None:
    click.echo(printable(text), err=True)
