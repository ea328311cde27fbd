"""The frozen database files of one snapshot or copy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from hashlib import sha256
from typing import Final

from dqlite_py.errors import CopyAborted, CorruptFile
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import FreeSpaceFloors, require_space_above
from dqlite_py.replica.sqlite.frozen_file import FrozenFile, FrozenResources
from dqlite_py.replica.sqlite.image_vfs import DatabaseImage
from dqlite_py.replica.storage.handles import DatabaseHandles, Phase
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.vfs.overflow import WalOverflow

_DIGEST_STEP_BYTES: Final = 1 << 20  # other jobs of the file worker wait for at most this much


class FrozenSet:
    """Freezes database files, and owns the views until ``close``. Event loop only."""

    def __init__(self, env: ReplicaEnv, path_prefix: str, floor_bytes: Callable[[FreeSpaceFloors], int]) -> None:
        """Keep changed pages in unlinked files whose paths start with ``path_prefix``.

        ``floor_bytes`` chooses the free space that those files must leave. Checkpoint threads call it.
        """
        self._env = env
        self._path_prefix = path_prefix
        self._floor_bytes = floor_bytes
        self._files: list[FrozenFile] = []
        self._handles: dict[str, DatabaseHandles] = {}  # by the path of the file

    def freeze(self, hosted: HostedDatabase) -> FrozenFile:
        """Return a view of a database's file at its base. Raises CorruptFile or DiskFailed.

        The caller has held the checkpointer's lock since a complete checkpoint of that database.
        """
        if hosted.damage.unusable_file_error is not None:
            raise hosted.damage.unusable_file_error
        self._handles[hosted.db.path] = hosted.handles
        store = WalOverflow(self._env.disk, f"{self._path_prefix}-{hosted.record.file_name}")
        self._files.append(
            hosted.db.freeze_file(FrozenResources(store, self.require_space, self._env.workers.create_lock()))
        )
        return self._files[-1]

    def require_space(self, size_bytes: int) -> None:
        """(on any thread) Create the directory of the temporary files; raise OSError unless ``size_bytes`` fit."""
        directory = self._path_prefix.rpartition("/")[0]
        self._env.disk.mkdir(directory)
        require_space_above(self._floor_bytes, self._env.disk, directory, size_bytes)

    @property
    def is_intact(self) -> bool:
        """Whether all views can still be read."""
        return all(file.failure is None for file in self._files)

    def has_failed_with(self, error: BaseException) -> bool:
        """Return whether one of the views has raised ``error``. A peer may raise errors of the same types."""
        return any(file.failure is error for file in self._files)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Enclose the awaiting of reads. Damage in a file that was closed meanwhile ends only the copy."""
        try:
            yield
        except CorruptFile as error:
            if error.path in self._handles and self._handles[error.path].phase is Phase.CLOSED:
                raise CopyAborted(detail="the database file was closed or replaced") from error
            raise

    async def digest(self, file: DatabaseImage) -> bytes:
        """Verify all pages of a view, and return its SHA-256. Raises the errors of ``FrozenFile.pread``."""
        digest = sha256()

        def update(offset: int) -> None:
            digest.update(file.pread(_DIGEST_STEP_BYTES, offset))

        with self.reading():
            for offset in range(0, file.size(), _DIGEST_STEP_BYTES):
                await self._env.file_worker.run(partial(update, offset))
        return digest.digest()

    async def close(self) -> None:
        """End all views and free their disk space."""

        def job() -> None:
            for file in self._files:
                file.close()

        await self._env.file_worker.run(job)
