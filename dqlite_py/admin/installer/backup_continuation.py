"""Chooses the backup settings of a cluster that is rebuilt from a backup. This module is pure."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace

from dqlite_py.admin.installer.choices import DEFAULT_BACKUPS
from dqlite_py.admin.installer.facts import Facts
from dqlite_py.admin.installer.flags import Flags, config_line, name_of, value_of
from dqlite_py.admin.installer.k3s.migration import REVISION_BUMP
from dqlite_py.admin.installer.settings import revised
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.inheritance import ARCHIVE_FLAGS, BACKUP_FLAGS, DESTINATION_FLAGS


@dataclass(frozen=True, slots=True)
class BackupSource:
    """What the source of a rebuild tells about the lost cluster's backups."""

    recorded: Flags | None = None  # the settings of the server that saved it; None if the backup has no record
    place: str = ""  # the source's bucket, or the source if it is a directory other than the default one
    public_keys: tuple[str, ...] = ()  # those of --restore-identity
    is_import: bool = False  # it comes from another datastore


def continue_backups(facts: Facts, source: BackupSource) -> Facts:
    """Return the facts with the recorded settings that the operator has not replaced.

    A destination is never taken, because a rehearsal would then write to that of the running cluster. Raises
    StartRefused if the lost cluster had one, or may have had one, and the operator has not decided about it.
    """
    settings, own = facts.settings, facts.settings.configured
    recorded = Flags(filter(str.isprintable, (source.recorded or Flags()).only(*BACKUP_FLAGS)))
    defaults = _defaults(facts, recorded, source.public_keys)
    mirror = recorded.value("snapshot-mirror")
    drops_mirror = (
        mirror and not own.only("snapshot-mirror") and own.value("snapshot-dir") == recorded.value("snapshot-dir")
    )
    if drops_mirror or not own.only(*DESTINATION_FLAGS):
        _require_no_destination(facts, source, recorded, defaults)
    if settings.config_file:
        return facts
    saved = settings.saved.plus(defaults)
    if source.is_import and facts.sets_up_k3s and not own.only("bump-revision"):
        saved = saved.with_defaults(*REVISION_BUMP)  # the server keeps an import's revision, but agents saw later ones
    return replace(facts, settings=revised(settings, saved, settings.address))


def _defaults(facts: Facts, recorded: Flags, public_keys: tuple[str, ...]) -> Flags:
    own = facts.settings.configured
    if facts.settings.values.schedule == "":
        return Flags()  # the operator has turned the backups off
    decided = ARCHIVE_FLAGS if facts.settings.values.decides_archive else ()
    wanted = recorded.without(*DESTINATION_FLAGS, *decided)
    if public_keys and not wanted.value("snapshot-recipients") and _makes_backups(facts, wanted):
        wanted = wanted.without("snapshot-recipients").plus([f"--snapshot-recipients={','.join(public_keys)}"])
    return Flags(word for word in wanted if not own.only(name_of(word)))


def _makes_backups(facts: Facts, defaults: Flags) -> bool:
    flags = facts.settings.configured.with_defaults(*defaults, *[DEFAULT_BACKUPS] * facts.request.k3s)
    return bool(flags.values("snapshot-schedule", "snapshot-changes"))


def _require_no_destination(facts: Facts, source: BackupSource, recorded: Flags, defaults: Flags) -> None:
    words = [word for word in recorded.only(*DESTINATION_FLAGS) if value_of(word)]
    if words:
        found = f"the backup's cluster saved its backups in {' and '.join(recorded.values(*DESTINATION_FLAGS))}"
    elif source.recorded is None and source.place:
        found = "the backup does not record where its cluster saved its backups"
        words = [f"--snapshot-mirror={source.place}", *[DEFAULT_BACKUPS] * (not _makes_backups(facts, defaults))]
    else:
        return
    continuing, declining = shlex.join(words), "--snapshot-mirror="
    if file := facts.settings.config_file:
        continuing = f"{', '.join(map(config_line, [*words, *defaults]))} to {file}"
        declining = config_line(declining)
    raise StartRefused(
        reason=f"{found}, and the rebuilt one would save none there. To continue them, add {continuing} and repeat "
        f"the command. To keep the new backups on this machine, as for a rehearsal, add {declining} instead"
    )
