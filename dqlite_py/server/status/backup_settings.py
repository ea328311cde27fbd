"""Comparison of the backup settings of one cluster's members.

A difference is a problem if it exposes data, or can lose backups. Other differences may be
intended, such as staggered schedules or one server that makes all backups, so they are only notes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.admin_pb2 import BackupSettings, DescribeResponse
from dqlite_py.server.status.problem import Finding, Severity

SAME_FLAGS_REMEDY: Final = "if that is not intended, give all servers the same backup settings"
RECIPIENTS_REMEDY: Final = "give all servers the same --snapshot-recipients, and restart them one at a time"
UNSET: Final = "unset"


class _Server(NamedTuple):
    """A server that makes backups."""

    name: str
    settings: BackupSettings
    places: Mapping[str, str]  # the destinations by setting; the values are empty if they are redacted


def _seconds(duration_s: float) -> str:
    return f"{duration_s:.10g}s" if duration_s else UNSET


_RETENTION_VALUES: Final[Mapping[str, Callable[[BackupSettings], str]]] = {
    "snapshot-retention": lambda settings: str(settings.retention or UNSET),
    "snapshot-max-age": lambda settings: _seconds(settings.max_age_s),
}
_TIMING_VALUES: Final[Mapping[str, Callable[[BackupSettings], str]]] = {
    "snapshot-schedule": lambda settings: f"'{printable(settings.schedule)}'" if settings.schedule else UNSET,
    "snapshot-changes": lambda settings: _seconds(settings.archive_interval_s),
}


def backup_setting_findings(members: Iterable[tuple[str, DescribeResponse]]) -> Iterator[Finding]:
    """Yield a finding for each backup setting that differs between the members of one cluster."""
    servers: list[_Server] = []
    without_backups: list[str] = []
    for name, described in sorted(members, key=lambda member: member[0]):
        if not described.HasField("backup_settings"):
            continue  # etcd, or a description that the caller may not see
        if places := {one.setting: one.place for one in described.backup_destinations}:
            servers.append(_Server(name, described.backup_settings, places))
        else:
            without_backups.append(name)
    if not servers:
        return
    yield from _encryption(servers)
    if without_backups:
        problem = f"neither --snapshot-schedule nor --snapshot-changes is set on {_join(without_backups)}"
        consequence = f"backups depend on {_join(server.name for server in servers)}"
        yield Finding(f"{problem}, so {consequence}", SAME_FLAGS_REMEDY, is_advisory=True)
    yield from _retention(servers)
    for setting, show in _TIMING_VALUES.items():
        if values := _differences(servers, show):
            yield Finding(f"--{setting} differs between members: {values}", SAME_FLAGS_REMEDY, is_advisory=True)
    yield from _destinations(servers)


def _encryption(servers: Sequence[_Server]) -> Iterator[Finding]:
    plaintext = [server.name for server in servers if not server.settings.recipient_digests]
    heirs = [server for server in servers if server.settings.recipients_inherited_from]
    configured = [server for server in servers if server.settings.recipient_digests and server not in heirs]
    if plaintext and (configured or heirs):
        problem = f"backups are not encrypted on {_join(plaintext)}, where --snapshot-recipients is not set"
        others = _join(server.name for server in configured or heirs)
        yield Finding(f"{problem}, but they are on {others}", RECIPIENTS_REMEDY, Severity.CRITICAL)
    if heirs:
        sources = sorted({printable(name) for server in heirs for name in server.settings.recipients_inherited_from})
        yield Finding(
            f"--snapshot-recipients is not set on {_join(server.name for server in heirs)}, so backups are "
            f"encrypted there only while it is set on {_join(sources)}",
            f"{RECIPIENTS_REMEDY}. To turn encryption off, set it to `none` on all servers",
        )
    if values := _differences(configured, lambda settings: f"keys {'+'.join(settings.recipient_digests)}"):
        problem = f"--snapshot-recipients differs between members, so one key may not decrypt all backups: {values}"
        yield Finding(problem, RECIPIENTS_REMEDY)


def _retention(servers: Sequence[_Server]) -> Iterator[Finding]:
    # Equal paths may be on different machines, so only a bucket is known to be shared.
    buckets = {place.rstrip("/") for server in servers for place in server.places.values() if place.startswith("s3://")}
    sharing = [
        [server for server in servers if bucket in (place.rstrip("/") for place in server.places.values())]
        for bucket in sorted(buckets)
    ]
    for setting, show in _RETENTION_VALUES.items():
        if values := _differences(servers, show):
            yield Finding(
                f"--{setting} differs between members: {values}",
                "in a shared destination, each member deletes backups by its own setting, so use the same value",
                is_advisory=not any(_differences(group, show) for group in sharing),
            )


def _destinations(servers: Sequence[_Server]) -> Iterator[Finding]:
    for setting in ("snapshot-dir", "snapshot-mirror"):
        if len({(setting in one.places, one.settings.destination_digests.get(setting, "")) for one in servers}) < 2:
            continue
        groups: dict[str, list[str]] = {}
        labels: dict[str, str] = {}  # of redacted destinations, by digest
        for server in servers:
            digest = server.settings.destination_digests.get(setting, "")
            if setting not in server.places:
                place = UNSET
            else:
                place = printable(server.places[setting]) or labels.setdefault(digest, f"location {len(labels) + 1}")
            groups.setdefault(place, []).append(server.name)
        if len(groups) > 1:
            problem = f"--{setting} differs between members: {_format_groups(groups)}"
            yield Finding(problem, SAME_FLAGS_REMEDY, is_advisory=True)


def _differences(servers: Iterable[_Server], show: Callable[[BackupSettings], str]) -> str:
    """Return each value of a setting with the servers that have it; empty if all have the same."""
    groups: dict[str, list[str]] = {}
    for server in servers:
        groups.setdefault(show(server.settings), []).append(server.name)
    return _format_groups(groups) if len(groups) > 1 else ""


def _format_groups(groups: Mapping[str, list[str]]) -> str:
    return "; ".join(f"{value} on {_join(names)}" for value, names in groups.items())


def _join(names: Iterable[str]) -> str:
    return ", ".join(dict.fromkeys(names))  # a member may have been queried at two endpoints
