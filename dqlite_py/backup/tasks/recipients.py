"""The public keys to which a member encrypts its backups: its own, or else the other members'.

A member that has no ``--snapshot-recipients`` inherits those of the other members, so that one
overlooked server does not expose the cluster's data. Inherited keys are passed on under the id of
the member that has the setting, and count only until that member responds itself. Encryption
therefore begins when the first member has recipients, and ends when the last one has none. If that one
is removed instead, as by a recovery, its keys stay in use until the operator has chosen others, or none.

Without keys, a cluster does not begin to write plaintext where encrypted backups are, unless the operator has
asked for that. One whose newest backup there is plaintext goes on, so that no other cluster can stop its backups.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from dqlite_py.backup.formats import segments, snapshot_names
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import ENCRYPTED_SUFFIX, PLAINTEXT, AgeRecipients
from dqlite_py.backup.storage.files import FileMissing, SnapshotRefused
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks.destination import BackupDestination
from dqlite_py.backup.tasks.health import BackupHealth
from dqlite_py.errors import OutcomeUnknown, PeerFailed, RequestRefused
from dqlite_py.lib.seams import delay_to_next_multiple

if TYPE_CHECKING:  # `snapshot save` imports this module, and needs no replica
    from dqlite_py.replica.replica import Replica

RECIPIENTS_PEER_CALL: Final = "backup.recipients"
# In the data directory, so that a member that starts before the others does not write plaintext.
# The file exists only while the member inherits recipients.
INHERITED_RECIPIENTS_FILE: Final = "inherited-recipients.json"
POLL_INTERVAL_S: Final = 1.0
CALL_TIMEOUT_S: Final = 5.0

log = logging.getLogger(__name__)


class ClusterRecipients:
    """Serves this member's recipients to the other members, or inherits theirs if it has none.

    Use only on the event loop.
    """

    def __init__(
        self,
        replica: Replica,
        own: AgeRecipients,
        data_dir: str,
        destinations: Sequence[BackupDestination],
        health: BackupHealth,
    ) -> None:
        """Register the peer call. Inherited recipients are written to ``destinations`` and ``health``."""
        self._replica = replica
        self._own = health.recipients = own
        self._path = os.path.join(data_dir, INHERITED_RECIPIENTS_FILE)
        self._destinations = destinations
        self._health = health
        self._keys_by_member: dict[int, list[str]] = {}  # as last reported, by the members that have any
        self._stored: dict[int, list[str]] = {}
        self._store_error = ""
        self._responded: set[int] = set()  # since this process started
        self._disconnects: dict[int, int] = {}  # of each member, before its last response
        self._plaintext_places: set[str] = set()  # those that may get it; cleared when the recipients change
        replica.register_call(RECIPIENTS_PEER_CALL, self._serve)
        for destination in () if own else destinations:
            destination.update_recipients = partial(self._confirm_plaintext, BackupLister(destination.location))

    async def start(self) -> None:
        """Determine the recipients. No backup may be written before this returns."""
        self._stored = _read_inherited(self._path)
        if not self._own:
            self._keys_by_member = dict(self._stored)
            await self._refresh()
        elif self._stored:
            await self._store({})

    async def run(self) -> None:
        """Follow the other members' settings until cancelled, unless this member has its own."""
        now_s = asyncio.get_running_loop().time
        while not self._own:
            await asyncio.sleep(delay_to_next_multiple(now_s(), POLL_INTERVAL_S))
            if not self._is_current():
                await self._refresh()

    def _is_current(self) -> bool:
        """Return whether a refresh would change nothing. A member's own recipients change only when it restarts."""
        counts = {one: self._replica.stats.disconnects(one) for one in self._other_servers()}
        # Inherited keys are still polled, which also keeps their file and the members' names current.
        return counts == self._disconnects and not (self._keys_by_member or self._stored)

    async def _serve(self, _payload: bytes) -> bytes:
        return _encode({self._replica.member_id: list(self._own)} if self._own else self._keys_by_member)

    def _other_servers(self) -> set[int]:
        return {one.id for one in self._replica.members() if one.id != self._replica.member_id and not one.is_witness}

    async def _confirm_plaintext(self, lister: BackupLister) -> None:
        """Before a file is written in plaintext, query the members that have connected since the last poll.

        Raises SnapshotRefused if there are still no keys, and the destination must not get plaintext.
        """
        if not self._health.recipients and (unknown := self._other_servers() - self._responded):
            await asyncio.gather(*map(self._query, unknown & self._replica.stats.connected_peers()))
        if self._health.recipients or self._health.settings.recipients == PLAINTEXT:
            return
        if lister.location not in self._plaintext_places:
            own_ids = self._replica.cluster_id, self._replica.branch_origin[0]
            if await run_in_backup_thread(lambda _: _would_begin_plaintext(lister, own_ids)):
                raise SnapshotRefused(
                    reason=f"{lister.location} has encrypted backups, and this server has no key to encrypt to. Set "
                    f"--snapshot-recipients to the public keys, or to {PLAINTEXT} to save plaintext there"
                )
            self._plaintext_places.add(lister.location)

    async def _refresh(self) -> None:
        others = self._other_servers()
        self._responded &= others
        self._disconnects = {}
        await asyncio.gather(*map(self._query, others))
        self._apply()
        if self._keys_by_member != self._stored:
            await self._store(dict(self._keys_by_member))

    async def _query(self, member_id: int) -> None:
        """Record a member's recipients. Those of a member that does not respond stay in use."""
        disconnects = self._replica.stats.disconnects(member_id)
        try:
            reported = _decode(await self._replica.call_member(member_id, RECIPIENTS_PEER_CALL, b"", CALL_TIMEOUT_S))
        except (OutcomeUnknown, RequestRefused) as error:
            if not (isinstance(error, PeerFailed) and error.is_unknown_call):
                return
            reported = {}  # the member makes no backups
        self._responded.add(member_id)
        self._disconnects[member_id] = disconnects
        for silent in reported.keys() & (self._other_servers() - self._responded):
            self._keys_by_member.setdefault(silent, reported[silent])
        if member_id in reported:
            self._keys_by_member[member_id] = reported[member_id]
        else:
            self._keys_by_member.pop(member_id, None)
        if self._keys_by_member:
            self._apply()  # without waiting for a member that is slow to respond

    def _apply(self) -> None:
        others = self._other_servers()
        present = {one: keys for one, keys in self._keys_by_member.items() if one in others}
        # Without a leader, the member list may be outdated.
        if self._replica.leader_id and (present or self._health.settings.recipients == PLAINTEXT):
            self._keys_by_member = present
        recipients = AgeRecipients(sorted({key for keys in self._keys_by_member.values() for key in keys}))
        names = {member.id: member.name for member in self._replica.members()}
        self._health.recipients_inherited_from = sorted(names.get(one) or f"{one:x}" for one in self._keys_by_member)
        if recipients == self._health.recipients:
            return
        self._health.recipients = recipients
        self._plaintext_places.clear()
        for destination in self._destinations:
            destination.recipients = recipients
        if recipients:
            fields = {"members": ", ".join(self._health.recipients_inherited_from)}
            log.warning("--snapshot-recipients is not set; encrypting backups to other members' keys", extra=fields)
        else:
            log.warning("backups are no longer encrypted, because no member reports --snapshot-recipients")

    async def _store(self, keys_by_member: dict[int, list[str]]) -> None:
        """Write the inherited recipients to the data directory. The next refresh retries a failure."""
        content = _encode(keys_by_member)
        try:
            await run_in_backup_thread(
                lambda _: storage.store_bytes(self._path, [content]) if keys_by_member else storage.unlink(self._path)
            )
        except SnapshotRefused as error:
            if error.reason != self._store_error:
                log.error("cannot record the inherited backup recipients", extra={"reason": error.reason})
            self._store_error = error.reason
        else:
            self._stored, self._store_error = keys_by_member, ""


def _encode(keys_by_member: dict[int, list[str]]) -> bytes:
    return json.dumps({f"{one:x}": keys for one, keys in keys_by_member.items()}).encode()


def _decode(content: bytes) -> dict[int, list[str]]:
    return {int(one, 16): list(keys) for one, keys in json.loads(content).items()}


def has_encrypted_backups(location: str) -> bool:
    """Return whether a directory or bucket has an encrypted snapshot or segment. Blocks; raises SnapshotRefused."""
    names = (name for name, _ in storage.list_files(location) if name.endswith(ENCRYPTED_SUFFIX))
    return any(snapshot_names.parse_name(location, name) or segments.parse_name(name) for name in names)


def _would_begin_plaintext(lister: BackupLister, own_ids: Sequence[int]) -> bool:
    """``own_ids`` are those of the cluster and of its parent, whose choice holds until the cluster has a backup."""
    if not has_encrypted_backups(lister.location):
        return False
    for timeline in map(lister.list().timeline, own_ids):
        files = [(one.last_index, one.written_unix_s, one.name) for one in timeline.segments]
        files += [(s.origin.index, s.file.unix_s, s.file.name) for s in timeline.snapshots if s.origin.trigger]
        if files:
            return max(files)[2].endswith(ENCRYPTED_SUFFIX)
    return True


def _read_inherited(path: str) -> dict[int, list[str]]:
    """Return the recipients that an earlier process inherited, by member id."""
    try:
        return _decode(storage.read_bytes(path))
    except FileMissing:
        return {}
    except (SnapshotRefused, ValueError, TypeError, AttributeError) as error:
        log.error("cannot read the inherited backup recipients", extra={"path": path, "reason": str(error)})
        return {}
