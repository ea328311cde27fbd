"""The server's settings on which the installer decides, as typed values. This module is pure.

``config.load`` cannot replace it: that needs installed packages and the service's files, and refuses a whole
configuration for one invalid value, which an upgrade or ``service set`` may be about to repair.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache

from dqlite_py.admin.installer.flags import Flags, is_bucket
from dqlite_py.lib.config import flag_names
from dqlite_py.lib.config.sources import SettingSources
from dqlite_py.lib.go_flags import WrongFlag, as_options, commands_flags


@dataclass(frozen=True, slots=True)
class ServerValues:
    """A value is empty or false if it is not set. None means that too, where an empty value is a decision."""

    flags: Flags  # every setting once, as ``--name=value``
    name: str
    join_urls: tuple[str, ...]
    listed_peers: tuple[tuple[str, str], ...]  # the names and URLs in --initial-cluster; a name may have several
    creates_cluster: bool
    is_witness: bool
    is_replica: bool
    follows_address: bool | None
    restore: str
    restores_automatically: bool
    schedule: str | None
    decides_archive: bool  # it turns the archive of changes on or off
    destinations: tuple[str, ...]  # the named directories and buckets of the backups
    buckets: tuple[str, ...]  # the flags that name a place in S3

    @property
    def lacks_archive(self) -> bool:
        """Whether the settings neither archive changes nor turn the archive or all backups off."""
        return not (self.schedule == "" or self.decides_archive)


@lru_cache(maxsize=64)  # the function is pure
def interpret(flags: Flags, variables: tuple[tuple[str, str], ...] = ()) -> ServerValues:
    """Apply the server's own rules for negations, repetitions, aliases and the precedence of sources."""
    given, is_switch = dict[str, str](), commands_flags()
    for word in flags:
        with suppress(WrongFlag):  # ``settings.validate`` reports it
            given |= Flags(as_options([word], is_switch)).as_mapping()
    sources = SettingSources(given, dict(variables), {})
    texts = {name: str(one.value) for name in flag_names() if name != "token" and (one := sources.find(name))}
    found = Flags(f"--{name}={text}" for name, text in texts.items())
    return ServerValues(
        flags=found,
        name=texts.get("name", ""),
        join_urls=tuple(found.items("server")),
        listed_peers=tuple(entry.partition("=")[::2] for entry in found.items("initial-cluster")),
        creates_cluster=found.is_on("cluster-init"),
        is_witness=found.is_on("witness"),
        is_replica=found.is_on("replica"),
        follows_address=found.is_on("follow-address") if "follow-address" in texts else None,
        restore=texts.get("restore", ""),
        restores_automatically=found.is_on("auto-restore"),
        schedule=texts.get("snapshot-schedule"),
        decides_archive="snapshot-history" in texts or "snapshot-changes" in texts,
        destinations=tuple(found.values("snapshot-dir", "snapshot-mirror")),
        buckets=tuple(filter(is_bucket, found)),
    )
