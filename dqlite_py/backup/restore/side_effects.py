"""The effects of a restore or a cluster reset on webhooks and access control, as text for the operator."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import apsw

from dqlite_py.backup.restore.stopped_keyspace import open_stopped_keyspace
from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.kv import store
from dqlite_py.lib.seams import Disk
from dqlite_py.lib.system.escaping import printable
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.sql.webhooks import table as webhook_table

log = logging.getLogger(__name__)

# A database may lack its page checksums, and then a damaged row can have any shape and any types.
_DAMAGE: Final = (CorruptFile, DiskFailed, OSError, apsw.Error, ValueError, TypeError, LookupError)


class ExternalAccess(NamedTuple):
    """The state of a primary database on which programs outside the cluster depend."""

    webhooks: Collection[str] = ()  # the names of their databases
    bearer_tokens: Mapping[str, str] = {}  # the user of each token that has not expired, by the token's id
    auth_rows: Mapping[str, Sequence[Sequence[Any]]] = {}
    revision: int = 0


def read_external_access(session: SqlConnection) -> ExternalAccess:
    """Read the webhooks, the access control and the revision of a primary database."""
    auth, now_s = tables.load_state(session), time.time()
    tokens = {str(key): str(one.user) for key, one in auth.bearer_tokens.items() if not 0 < one.expires_s <= now_s}
    revision = store.current_revision(session) if store.has_tables(session) else store.FIRST_REVISION
    return ExternalAccess(tuple(map(str, webhook_table.load(session))), tokens, tables.read_rows(session), revision)


def external_access_of_stopped_member(datadir: DataDir, disk: Disk) -> ExternalAccess | None:
    """Return the webhooks and the access control of a stopped member, or None if they are unreadable. Blocks."""
    try:
        with open_stopped_keyspace(datadir, disk) as session:
            return read_external_access(session)
    except _DAMAGE as error:
        log.warning("the current users and webhooks cannot be read", extra={"reason": str(error)})
        return None


def describe_restore(
    restored: ExternalAccess, replaced: ExternalAccess | None, *, keeps_auth: bool = False
) -> Iterator[str]:
    """Yield one paragraph for each effect of a restore that the operator must act on.

    ``replaced`` is the state that the restore overwrites, or None if that is unknown.
    """
    if restored.webhooks:
        yield _stopped_webhooks(restored.webhooks)
    if replaced and (removed := [name for name in replaced.webhooks if name not in restored.webhooks]):
        yield (
            f"The webhooks of these databases are not in the backup, so they were removed: {_names(removed)}. "
            "Create them again with `dqlite-py webhook set DATABASE URL`."
        )
    if restored.bearer_tokens and not keeps_auth:
        yield (
            "The backup's bearer tokens are valid, even those that were revoked after it was taken: "
            f"{_tokens(restored.bearer_tokens)}. Revoke those again with `dqlite-py bearer-token revoke ID`."
        )


def describe_reset(kept: ExternalAccess | None) -> Iterator[str]:
    """Yield a paragraph if a cluster reset stops webhooks. ``kept`` is the survivor's state, or None if unknown."""
    if kept is None:
        yield "A reset stops all webhooks. Check them with `dqlite-py webhook list`."
    elif kept.webhooks:
        yield _stopped_webhooks(kept.webhooks)


def _stopped_webhooks(databases: Collection[str]) -> str:
    return (
        f"The webhooks of these databases are stopped: {_names(databases)}. Resume each with `dqlite-py webhook "
        "reset DATABASE`, or remove it if this cluster is a copy."
    )


def _names(databases: Collection[str]) -> str:
    return ", ".join(map(printable, databases))


def _tokens(tokens: Mapping[str, str]) -> str:
    return ", ".join(f"{printable(key)} (user {printable(user)})" for key, user in tokens.items())
