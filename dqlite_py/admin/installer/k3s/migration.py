"""Moving a k3s server from SQLite or embedded etcd to the service, and moving it back.

The old data is never changed. k3s can start at every point: on its old data until one atomic change switches it
to the datastore, and on the imported data afterwards. A record precedes that switch, so that an interrupted
migration is continued by the next installation, or reversed by ``service undo-migration``.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer import restore
from dqlite_py.admin.installer.data_import import import_data
from dqlite_py.admin.installer.k3s import health as k3s_health
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, Datastore, K3s, read_k3s, unit_drop_in
from dqlite_py.admin.installer.layout import Layout, read_record
from dqlite_py.admin.installer.membership import accepts_connections, former_cluster_file, other_peer_urls
from dqlite_py.admin.installer.paths import backup_directories
from dqlite_py.admin.installer.removal import remove_units
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import (
    Step,
    capture,
    carry_out,
    make_durable,
    remove,
    run,
    say,
    showing_progress,
    warn,
    write,
)
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.text_files import read_text
from dqlite_py.server.failures import describe_failure

UNDO_COMMAND: Final = "dqlite-py service undo-migration"
EFFECT: Final = f"stops k3s, keeps its containers running, and can be reversed with `{UNDO_COMMAND}`"
UNFINISHED: Final = f"The migration of k3s is unfinished. Repeat its command, or reverse it with `{UNDO_COMMAND}`"
# Clients may have seen later revisions on another member of etcd.
REVISION_BUMP: Final = ("--bump-revision=1000000000", "--mark-compacted")
_ETCD_DATABASE: Final = "member/snap/db"
# The changes that remove the traces of embedded etcd from a node, from its status, and from an ETCDSnapshotFile.
_NODE_PATCH: Final = {
    "metadata": {
        "$deleteFromPrimitiveList/finalizers": ["wrangler.cattle.io/managed-etcd-controller"],
        "labels": {"node-role.kubernetes.io/etcd": None},
        "annotations": {"etcd.k3s.cattle.io/node-name": None, "etcd.k3s.cattle.io/node-address": None},
    }
}
_STATUS_PATCH: Final = {"status": {"conditions": [{"type": "EtcdIsVoter", "$patch": "delete"}]}}
_SNAPSHOT_PATCH: Final = {"metadata": {"finalizers": None}}
_SNAPSHOT_FILES: Final = "etcdsnapshotfiles.k3s.cattle.io"
# It waits until the installer closes its input or dies. $1 and $2 decide whether k3s has data on which it may run.
_RESTARTER: Final = (
    "trap '' HUP TERM; read -r _; "
    f'[ -e "$1" ] && [ ! -e "$2" ] && systemctl daemon-reload && systemctl start --no-block {K3S_UNIT}'
)


@dataclass(frozen=True, slots=True)
class Migration:
    """The migration of this machine's k3s."""

    source: Datastore
    databases: Path  # k3s's directory server/db
    imports: bool  # false on a machine that joins a cluster which has the data already
    is_finished: bool = False

    @property
    def etcd(self) -> Path:
        """The directory of embedded etcd. k3s ignores any other datastore while it has data."""
        return self.databases / "etcd"

    @property
    def retired_etcd(self) -> Path:
        """The directory to which the migration moves embedded etcd."""
        return self.databases / "etcd-before-migration"

    def save(self, layout: Layout) -> Step:
        """Return the step that writes the record."""
        fields = {"source": self.source.name, "databases": str(self.databases), "imports": self.imports}
        return write(_record_file(layout), json.dumps(fields | {"finished": self.is_finished}) + "\n")


def _record_file(layout: Layout) -> Path:
    return layout.settings_directory / "k3s-migration.json"


def load_migration(layout: Layout) -> Migration | None:
    """Return the recorded migration, if there is one. Raises StartRefused."""
    if not (record := read_record(_record_file(layout))):
        return None
    return Migration(Datastore[record["source"]], Path(record["databases"]), record["imports"], record["finished"])


def unfinished_migration(layout: Layout) -> Migration | None:
    """Return the recorded migration if it was interrupted."""
    migration = load_migration(layout)
    return migration if migration and not migration.is_finished else None


def with_imported_data(settings: Settings, migration: Migration) -> Settings:
    """Return the settings with which the server starts from the imported snapshot."""
    bump = REVISION_BUMP if migration.source is Datastore.ETCD else ()
    flags = settings.flags.with_defaults(f"--restore={restore.snapshot_copy(settings.layout)}", *bump)
    return replace(settings, flags=flags)


def running_etcd_urls(migration: Migration) -> tuple[str, ...]:
    """Return the other members of embedded etcd that run while this machine's data is not imported yet."""
    is_pending = migration.source is Datastore.ETCD and migration.imports and _has_etcd_data(migration.etcd)
    return tuple(filter(accepts_connections, _other_etcd_urls(migration))) if is_pending else ()


def _other_etcd_urls(migration: Migration) -> list[str]:
    """Return the peer URLs of embedded etcd's other members."""
    from dqlite_py.admin.transfer import etcd_file  # it needs installed packages

    directory = _etcd_directory(migration)
    if not (own_name := read_text(directory / "name").strip()):
        raise StartRefused(reason=f"{directory}/name is missing or empty, so the data of embedded etcd is incomplete")
    return etcd_file.other_peer_urls(str(directory / _ETCD_DATABASE), own_name)


@contextmanager
def keeping_k3s_running(migration: Migration, layout: Layout) -> Iterator[None]:
    """Start k3s if the block fails, or if this process is killed during it.

    A joining server does not return to embedded etcd, because it could form a second cluster with another one.
    """
    paths = (migration.databases, "") if migration.imports else (layout.unit_file, migration.etcd / "member")
    quiet = subprocess.DEVNULL  # a caller that reads the installer's output must not wait for this process
    restarter = subprocess.Popen(  # noqa: S603
        ["/bin/sh", "-c", _RESTARTER, "sh", *paths],
        stdin=subprocess.PIPE,
        stdout=quiet,
        stderr=quiet,
        start_new_session=True,
    )
    try:
        with restarter:
            yield
            restarter.kill()
    except DqliteError:
        if migration.imports and read_k3s().datastore is migration.source:
            try:
                with showing_progress("start k3s on its old data"):
                    _require_running(migration)
                warn(f"k3s stays on {migration.source.value}, and was started again if the migration had stopped it")
            except DqliteError as error:
                warn(describe_failure(error))
        raise


def import_steps(migration: Migration, settings: Settings, k3s: K3s) -> Iterator[Step]:
    """Yield the steps that stop k3s and import its data, for a service without data. They change no file of k3s.

    Until the switch, k3s may have run on its old data again, so an earlier import counts only after it.
    """
    layout, copy = settings.layout, restore.snapshot_copy(settings.layout)

    def is_needed() -> bool:
        return not (k3s.datastore is Datastore.EXTERNAL and (copy.exists() or settings.has_data))

    def apply() -> None:
        kind, source = "kine", migration.databases / "state.db"
        if migration.source is Datastore.ETCD:
            kind, source = "etcd", _etcd_directory(migration) / _ETCD_DATABASE
        try:
            import_data(settings, kind, str(source), copy, is_migration=True)
        except StartRefused:
            raise
        except Exception as error:  # such as MemoryError; the caller reverts its files only after a refusal
            raise StartRefused(reason=f"cannot import {source}: {error!r}") from None
        make_durable(copy)

    load = Step(f"import k3s's data in {migration.databases}, and compare it with the server's limits", apply)
    for step in (remove_earlier_units(layout), run("systemctl", "stop", K3S_UNIT), load):
        yield replace(step, is_needed=is_needed)


def remove_earlier_units(layout: Layout) -> Step:
    """Return the step that removes a member without data, which could start empty or from an old import."""
    return Step("remove the units of an earlier run", lambda: carry_out(remove_units(layout), is_dry_run=False))


def start_conditions(migration: Migration, k3s: K3s) -> str:
    """Return the lines with which the member's unit starts only after k3s has been switched to it."""
    paths = (str(path).replace("%", "%%") for path in (k3s.drop_in, f"!{migration.etcd}/member/wal"))
    return "".join(["[Unit]\n", *(f"ConditionPathExists={path}\n" for path in paths)])


def switch_steps(migration: Migration, write_drop_in: Step) -> Iterator[Step]:
    """Yield the steps that make k3s use the datastore. Only the last one has that effect, and it is atomic."""
    if migration.imports:
        yield Step("check that k3s has stayed stopped since the import", _require_stopped, is_change=False)
    else:
        yield run("systemctl", "stop", K3S_UNIT)
    yield write_drop_in
    if migration.source is Datastore.ETCD:
        yield _move_etcd(migration.etcd, migration.retired_etcd)


def _require_stopped() -> None:
    if k3s_health.observe(K3S_UNIT).state not in ("inactive", "failed"):
        raise StartRefused(reason="k3s was started during the import, which may lack its writes; repeat the command")


def _etcd_directory(migration: Migration) -> Path:
    return migration.etcd if _has_etcd_data(migration.etcd) else migration.retired_etcd


def _has_etcd_data(directory: Path) -> bool:
    """Return whether a directory has etcd's data. On any datastore, k3s creates one that holds only a name."""
    return (directory / "member").exists()


def _move_etcd(old: Path, new: Path) -> Step:
    def apply() -> None:
        if _has_etcd_data(old):
            if not _has_etcd_data(new):
                (new / "name").unlink(missing_ok=True)
            old.rename(new)  # it replaces only an empty directory
            os.sync()

    return Step(f"move {old} to {new}", apply)


def finish(migration: Migration, layout: Layout, k3s: K3s) -> Iterator[Step]:
    """Yield the steps that follow k3s's first start on the new datastore."""
    if migration.source is Datastore.ETCD and migration.imports:
        yield Step("remove the finalizers, roles and conditions of embedded etcd", partial(_release_objects, k3s))
    yield replace(migration, is_finished=True).save(layout)


def _release_objects(k3s: K3s) -> None:
    """The controllers that own them run only with embedded etcd, so `kubectl delete` would wait for ever."""
    linked = shutil.which("kubectl", path=os.path.dirname(k3s.program))
    kubectl = [linked] if linked else [k3s.program, "kubectl"]
    kubectl.append(f"--kubeconfig={k3s.server_directory}/cred/admin.kubeconfig")

    def patch(kind: str, change: object, *options: str) -> None:
        if names := capture([*kubectl, "get", kind, "--output=name"]).split():
            capture([*kubectl, "patch", *names, f"--patch={json.dumps(change)}", *options])

    patch("nodes", _NODE_PATCH)
    patch("nodes", _STATUS_PATCH, "--subresource=status")
    if capture([*kubectl, "get", "crd", _SNAPSHOT_FILES, "--ignore-not-found", "--output=name"]):
        patch(_SNAPSHOT_FILES, _SNAPSHOT_PATCH, "--type=merge")


def undo_steps(migration: Migration, settings: Settings, k3s: K3s) -> Iterator[Step]:
    """Yield the steps that return k3s to its old data, and keep the service's data in a subdirectory."""
    from dqlite_py.admin.installer.old_data import set_aside  # it needs installed packages

    layout = settings.layout
    yield Step(f"check that k3s's old data is in {migration.databases}", partial(_require_old_data, migration))
    yield Step("check that no second cluster would remain", partial(_require_no_other_member, migration, settings))
    yield run("systemctl", "stop", K3S_UNIT)
    yield from remove_units(layout)
    aside = partial(set_aside, settings.data_directory, "before-undo", backup_directories(settings))
    yield Step(f"move the data in {settings.data_directory} into a subdirectory", aside)
    if migration.source is Datastore.ETCD:
        yield _move_etcd(migration.retired_etcd, migration.etcd)
    yield remove(
        k3s.drop_in, unit_drop_in(layout), former_cluster_file(settings), layout.join_marker, *restore.copies(layout)
    )
    yield run("systemctl", "daemon-reload")
    yield run("systemctl", "start", "--no-block", K3S_UNIT)
    yield remove(_record_file(layout))
    yield Step("check that k3s runs on its old data", partial(_require_running, migration), is_change=False)


def _require_running(migration: Migration) -> None:
    if migration.source is Datastore.ETCD and _other_etcd_urls(migration):
        say("k3s becomes ready when a majority of the servers of embedded etcd runs. Start k3s on the others.")
    elif fault := k3s_health.wait_until_running(K3S_UNIT):
        raise StartRefused(reason=f"k3s was started again on {migration.source.value}, but {fault}")


def _require_old_data(migration: Migration) -> None:
    places = [migration.databases / "state.db"]
    if migration.source is Datastore.ETCD:
        places = [migration.retired_etcd / "member/wal", migration.etcd / "member/wal"]
    if not any(place.exists() for place in places):
        raise StartRefused(
            reason=f"{places[0]} is missing, so k3s would start as an empty cluster. Put it back, or export the "
            "current data as docs/migration.md describes"
        )


def _require_no_other_member(migration: Migration, settings: Settings) -> None:
    """Raise StartRefused if other members run, and the old datastore would work without their machines."""
    running = [url for url in other_peer_urls(settings) if accepts_connections(url)]
    if running and (migration.source is Datastore.SQLITE or not _other_etcd_urls(migration)):
        raise StartRefused(
            reason=f"k3s had only one server on {migration.source.value}, but other members run at "
            f"{', '.join(running)}. Uninstall k3s and dqlite-py on those machines first, or they would go on as a "
            "second cluster"
        )
