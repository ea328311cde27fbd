"""Claim files, which let one member at a time upload a snapshot to a shared destination.

A member writes a claim file and then lists its cluster's claims. It proceeds if it sees no other claim.
If two members see each other, the one with the higher file name withdraws. The holder changes the
size of its file regularly, so the claim of a member that died expires without any comparison of
clocks. A failure of this scheme costs one redundant upload, never a backup.

A server with ``--auto-restore`` keeps such files too, for which only an automatic restore waits.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final, TypeVar
from urllib.parse import quote

from dqlite_py.backup.formats.inventory import BackupInventory
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks.destination import BackupDestination

T = TypeVar("T")
CLAIM_POLL_INTERVAL_S: Final = 1.0
CLAIM_RENEW_INTERVAL_S: Final = 4.0
CLAIM_EXPIRY_S: Final = 15.0
_SUFFIX: Final = ".claim"
_STOP_PREFIX: Final = ".stopping-"
_RUN_PREFIX: Final = ".running-"
# Longer than those of a claim, because a bucket charges for each renewal. A start after a kill waits for the expiry.
_RUN_RENEW_INTERVAL_S: Final = 10.0
RUN_EXPIRY_S: Final = 25.0

log = logging.getLogger(__name__)


def is_claim_file(name: str) -> bool:
    """Return whether a file in a destination is a claim."""
    return name.startswith(".") and name.endswith(_SUFFIX)


def is_stop_marker(name: str) -> bool:
    """Return whether a file in a destination is the marker of a stopping server, or an unfinished one."""
    return name.startswith(_STOP_PREFIX)


def is_run_marker(name: str) -> bool:
    """Return whether a file in a destination is the marker of a running server."""
    return name.startswith(_RUN_PREFIX)


class _ClaimExpiry:
    """Tells the claim files of running servers from those of killed ones."""

    def __init__(self) -> None:
        self._ages_s: dict[tuple[str, int], float] = {}  # of the files in the last listing
        self._listed_s = 0.0

    async def remove_expired(self, files: Iterable[tuple[str, int]], now_s: float) -> list[str]:
        """Delete the expired ones of newly listed ``files``, given by path and size. Return the other paths."""
        # An outage that has delayed this listing has probably kept the writers from renewing, too.
        elapsed_s, self._listed_s = min(now_s - self._listed_s, CLAIM_RENEW_INTERVAL_S), now_s
        self._ages_s = {file: self._ages_s[file] + elapsed_s if file in self._ages_s else 0.0 for file in files}
        live = []
        for (path, _), age_s in self._ages_s.items():
            if age_s < (RUN_EXPIRY_S if is_run_marker(os.path.basename(path)) else CLAIM_EXPIRY_S):
                live.append(path)
            else:
                await _remove(path)
        return live


class _ClaimFile:
    """A file whose changing size shows that its writer is running."""

    def __init__(self, location: str, name: str) -> None:
        self._place = location
        self._name = name
        self._size_bytes = 0  # 0: not claimed

    async def run_while_renewing(self, work: Awaitable[T]) -> T:
        """Run ``work`` and return its result, renewing this member's claim file meanwhile so that
        it does not expire.
        """
        running = asyncio.ensure_future(work)
        try:
            while not (await asyncio.wait([running], timeout=CLAIM_RENEW_INTERVAL_S))[0]:
                await self._try_renew()
            return running.result()
        finally:
            running.cancel()
            await asyncio.wait([running])

    async def release(self) -> None:
        """Delete this member's claim file, if it wrote one.

        Never raises, because a leftover claim expires.
        """
        if self._size_bytes:
            self._size_bytes = 0
            await _remove(os.path.join(self._place, self._name))

    async def _try_renew(self) -> None:
        try:
            await self._renew()
        except SnapshotRefused as error:
            log.warning("cannot renew the upload claim in the backup destination", extra={"reason": error.reason})

    async def _renew(self) -> None:
        self._size_bytes = self._size_bytes % 1000 + 1
        path, content = os.path.join(self._place, self._name), b"\n" * self._size_bytes
        await run_in_backup_thread(lambda _: storage.store_bytes(path, [content]))


class UploadClaim(_ClaimFile):
    """One member's exclusive right to upload a snapshot. Methods raise SnapshotRefused."""

    def __init__(
        self, destination: BackupDestination, cluster_id: int, member_id: int, now_s: Callable[[], float]
    ) -> None:
        """Prepare a claim on ``destination`` without writing anything.

        ``now_s`` is a monotonic clock.
        """
        self._prefix = f".{cluster_id:x}-"
        name = f"{self._prefix}{member_id:x}+{quote(destination.member_name, safe='')}{_SUFFIX}"
        super().__init__(destination.location, name)
        self._now_s = now_s
        self._expiry = _ClaimExpiry()
        self._may_upload = False

    async def try_acquire(self) -> bool:
        """Return whether this member may upload the snapshot that the last listing lacks.

        Otherwise wait until it has the claim, or until the other members have given up theirs, and return
        False. List the destination again then, because another member may have saved the snapshot.
        """
        if self._may_upload:
            return True
        delay_s, has_yielded = CLAIM_POLL_INTERVAL_S, False
        while (rivals := await self._rivals()) or not (has_yielded or self._size_bytes):
            if has_yielded or (rivals and (not self._size_bytes or min(rivals) < self._name)):
                has_yielded = True
                await self.release()
            elif not await self._try_write():
                break
            if rivals:
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, CLAIM_RENEW_INTERVAL_S)
        self._may_upload = not has_yielded
        return False

    async def _try_write(self) -> bool:
        try:
            await run_in_backup_thread(lambda _: storage.create_destination(self._place))
            await self._renew()
        except SnapshotRefused as error:  # a write-once bucket keeps the previous claim
            log.info("saving a snapshot without an upload claim", extra={"reason": error.reason})
            self._size_bytes = 0
        return bool(self._size_bytes)

    async def _try_renew(self) -> None:
        if self._size_bytes:
            await super()._try_renew()

    async def _rivals(self) -> list[str]:
        files = dict(await run_in_backup_thread(lambda _: storage.list_files(self._place, self._prefix)))
        others = [(os.path.join(self._place, n), files[n]) for n in files if is_claim_file(n) and n != self._name]
        rivals = [os.path.basename(path) for path in await self._expiry.remove_expired(others, self._now_s())]
        # If no claim can be deleted, each member sees rivals. The first one must go on, or all would wait and upload.
        return [] if self._name in files and not self._size_bytes and self._name < min(rivals, default="") else rivals


class StopMarker(_ClaimFile):
    """Shows a server's replacement that the server is still saving its last backup."""

    def __init__(self, location: str, member_id: int) -> None:
        super().__init__(location, f"{_STOP_PREFIX}{member_id:x}{_SUFFIX}")

    async def hold_until(self, saved: asyncio.Event) -> None:
        """Keep the marker in the destination until the event is set. Failures are only logged."""
        await self._try_renew()
        await self.run_while_renewing(saved.wait())
        await self.release()


class RunMarker(_ClaimFile):
    """Shows a server's replacement that the server may still accept writes."""

    def __init__(self, location: str, member_id: int) -> None:
        super().__init__(location, f"{_RUN_PREFIX}{member_id:x}{_SUFFIX}")

    async def hold_until(self, saved: asyncio.Event) -> None:
        """Keep the marker in the destination until the event is set. The backups report a destination that fails."""
        while not saved.is_set():
            try:
                await self._renew()
            except SnapshotRefused as error:
                log.debug("cannot renew the marker of a running server", extra={"reason": error.reason})
            with suppress(TimeoutError):
                async with asyncio.timeout(_RUN_RENEW_INTERVAL_S):
                    await saved.wait()
        await self.release()


def clean_stop_path(location: str, cluster_id: int) -> str:
    """Return the file that has a cluster's last log index, from its clean stop until it or its successor serves."""
    return os.path.join(location, f".stopped-{cluster_id:x}{_SUFFIX}")


class MarkerObserver:
    """Tells the markers of running and stopping servers from those of killed ones."""

    def __init__(self) -> None:
        self._expiry = _ClaimExpiry()

    async def live_markers(self, inventories: Iterable[BackupInventory], now_s: float) -> list[str]:
        """Return the paths of the markers in new listings, including unfinished ones. Expired markers are deleted."""
        files = [
            (os.path.join(inventory.location, name), size)
            for inventory in inventories
            for name, size in inventory.other_files
            if is_stop_marker(name) or is_run_marker(name)
        ]
        return await self._expiry.remove_expired(files, now_s)


async def _remove(path: str) -> None:
    try:
        await run_in_backup_thread(lambda _: storage.unlink(path))
    except SnapshotRefused as error:
        log.warning("cannot remove the upload claim from the backup destination", extra={"reason": error.reason})
