"""Keeps k3s's shared settings and the virtual IP out of a rollback, which changes no machine's configuration."""

from __future__ import annotations

from collections.abc import Mapping

from dqlite_py.admin.installer.installed import installed_settings
from dqlite_py.admin.installer.k3s.configuration import K3s, unit_drop_in
from dqlite_py.admin.installer.k3s.state import RECORD_KEY, encode_record, own_client, parse_record
from dqlite_py.admin.installer.k3s_choices import recorded_form
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.steps import say
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader
from dqlite_py.backup.formats.snapshot_keys import copy_with_replaced_key
from dqlite_py.errors import DqliteError
from dqlite_py.lib.system.escaping import printable


def read_current(layout: Layout, k3s: K3s | None) -> Mapping[str, str] | None:
    """Return the cluster's record, or else this machine's settings; None unless it was set up with ``--k3s``."""
    if k3s is None or not unit_drop_in(layout).exists():
        return None
    try:
        record = own_client(layout, installed_settings(layout).local_url).read_state(is_serializable=True).record
    except DqliteError:  # a rollback must also work on a stopped or damaged member
        record = None
    return recorded_form(k3s, k3s.virtual_ip) if record is None else record


def keep(current: Mapping[str, str] | None, old_value: bytes, path: str, work: str) -> str:
    """Return the snapshot at ``path``, or a copy in ``work`` in which ``current`` replaces its record ``old_value``.

    A snapshot without a record needs none, because each machine then keeps its own settings.
    Raises SnapshotRefused and OSError.
    """
    old = parse_record(old_value)
    if current is None or old is None or old == current:
        return path
    for name in sorted({*old, *current}):
        if (now := current.get(name, "unset")) != (then := old.get(name, "unset")):
            say(printable(f"The setting {name} stays {now}; in the backup it is {then}."))
    with SnapshotFileReader(path) as snapshot:
        copy_with_replaced_key(snapshot, copy := f"{work}/settings.zip", RECORD_KEY, RECORD_KEY, encode_record(current))
    return copy
