"""The places at which an ``Interleaver`` may switch threads: before and after each disk or SQLite call."""

from __future__ import annotations

import ctypes
import errno
import gc
import importlib.util
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import apsw

from dqlite_py.lib.system import disk as os_disk
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.vfs.files import VirtualWalVFS
from dqlite_py.vfs.wal import VirtualWal
from dqlite_py.vfs.wal_index import WalIndex
from tests.kit.simulation.disk import PowerCut, SimulatedDisk, SimulatedFile
from tests.kit.simulation.interleaving import InterleavedWorkers, Interleaver

# SQLite calls the WAL in the middle of a statement, and the product takes SQLite's locks in the wal-index.
_WAL_CALLS = {
    VirtualWal: ("xRead", "xWrite", "read_page", "append_frames", "truncate_frames", "drop_checkpointed"),
    WalIndex: ("try_lock", "unlock", "append", "publish"),
}


class _State:
    interleaver: Interleaver | None = None
    is_collecting = False  # a garbage collection runs finalizers at unpredictable times


def _switching(function: Callable[..., Any], operation: str) -> Callable[..., Any]:
    """Return ``function`` with a switch point before and after each call."""

    def call(*arguments: Any, **options: Any) -> Any:
        interleaver = _State.interleaver
        if interleaver is None or _State.is_collecting:
            return function(*arguments, **options)
        caller = sys._getframe(1)
        outer = caller.f_back or caller  # distinguishes the users of a shared function
        site = operation, caller.f_code.co_qualname, caller.f_lineno, outer.f_code.co_name
        del caller, outer
        interleaver.switch(site)
        result = function(*arguments, **options)
        interleaver.switch((*site, "after"))
        return result

    return call


def sleep(seconds: float) -> None:
    """Let a simulated thread sleep. Does nothing unless threads are interleaved."""
    if _State.interleaver is not None:
        _State.interleaver.sleep(seconds)


class _Cursor(apsw.Cursor):
    def __init__(self, connection: apsw.Connection) -> None:
        # If another thread is using the connection, apsw postpones the destruction of a cursor. Python then releases
        # the cursor's reference to this class twice. That does not affect the product, which has no such subclass.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(_Cursor))
        super().__init__(connection)

    execute = _switching(apsw.Cursor.execute, "execute")
    executemany = _switching(apsw.Cursor.executemany, "executemany")


class _Connection(apsw.Connection):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        # The results of scratch connections are cached, so their calls differ between runs in one process.
        self._is_scratch = "vfs" not in options
        if not self._is_scratch:
            self.cursor_factory = _Cursor

    _switching_close = _switching(apsw.Connection.close, "close")
    interrupt = _switching(apsw.Connection.interrupt, "interrupt")

    @property
    def close(self) -> Callable[..., None]:  # type: ignore[override]
        return super().close if self._is_scratch else self._switching_close


def _sleep_in_sqlite(_vfs: apsw.VFS, microseconds: int) -> int:
    sleep(microseconds / 1e6)
    return microseconds


def _note_collection(phase: str, _info: object) -> None:
    _State.is_collecting = phase == "start"


@contextmanager
def _closing_all_databases() -> Iterator[None]:
    """Close the databases of the ``with`` block at its end. A crash loses those that a thread is opening or closing."""
    opened, initialize = [], Database.__init__

    def record(database: Database, *arguments: Any, **options: Any) -> None:
        initialize(database, *arguments, **options)
        opened.append(database)

    try:
        with patch.object(Database, "__init__", record):
            yield
    finally:
        for database in opened:
            with suppress(PowerCut):  # SQLite may read as it closes
                database.close()


@contextmanager
def interleaved(interleaver: Interleaver) -> Iterator[Interleaver]:
    """Activate the switch points for the ``with`` block, and close ``interleaver`` afterwards."""
    with ExitStack() as stack:
        stack.enter_context(_closing_all_databases())
        for owner, names in _WAL_CALLS.items():
            for name in names:
                stack.enter_context(patch.object(owner, name, _switching(getattr(owner, name), name)))
        stack.enter_context(patch.object(VirtualWalVFS, "xSleep", _sleep_in_sqlite))
        stack.enter_context(patch.multiple(apsw, Connection=_Connection, sleep=lambda ms: sleep(ms / 1000)))
        stack.enter_context(patch.object(_State, "interleaver", interleaver))
        gc.callbacks.append(_note_collection)
        stack.callback(gc.callbacks.remove, _note_collection)
        stack.callback(interleaver.close)
        yield interleaver


class _SwitchingProxy:
    """Adds switch points to all methods of a disk or file. After a crash, they refuse the process's threads."""

    def __init__(self, target: SimulatedDisk | SimulatedFile, is_dead: Callable[[], bool]) -> None:
        self._target = target
        self._is_dead = is_dead

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._target, name)
        return _switching(partial(self._call, method), name) if callable(method) else method

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        if self._is_dead() and method.__name__ != "close":
            raise PowerCut
        result = method(*arguments, **options)
        return _SwitchingProxy(result, self._is_dead) if isinstance(result, SimulatedFile) else result


class InterleavedDisk(_SwitchingProxy):
    """The ``seams.Disk`` of one process whose threads are interleaved.

    ``mkdir`` and ``rmtree`` take several system calls, between which other threads can run. They
    therefore run the code of ``OsDisk``, on simulated system calls.
    """

    def __init__(self, disk: SimulatedDisk, workers: InterleavedWorkers) -> None:
        crashes = disk.crashes

        def is_dead() -> bool:
            return disk.crashes != crashes or (workers.stopped and workers.interleaver.running is not None)

        super().__init__(disk, is_dead)
        spec = os_disk.__spec__
        assert spec is not None
        assert spec.loader is not None
        module: Any = importlib.util.module_from_spec(spec)  # a private copy, whose ``os`` can be replaced
        spec.loader.exec_module(module)
        module.os = _SystemCalls(disk, self._call)
        real = module.OsDisk()
        real.sync_dir = self.sync_dir
        self.mkdir, self.rmtree = real.mkdir, real.rmtree


class _SystemCalls:
    """The part of the module ``os`` that ``OsDisk.mkdir`` and ``OsDisk.rmtree`` use."""

    strerror = staticmethod(os.strerror)

    def __init__(self, disk: SimulatedDisk, call: Callable[..., Any]) -> None:
        def system_call(function: Callable[..., Any]) -> Callable[..., Any]:
            return _switching(partial(call, function), function.__name__)

        self._disk = disk
        self.mkdir, self.rmdir, self.scandir = map(system_call, (self._mkdir, self._rmdir, self._scandir))
        self.unlink = system_call(disk.unlink)
        self.path = SimpleNamespace(
            isdir=system_call(disk.is_directory),
            lexists=system_call(disk.exists),
            islink=lambda _path: False,
            dirname=os.path.dirname,
            abspath=os.path.abspath,
        )

    def _mkdir(self, path: str, _mode: int) -> None:
        if self._disk.exists(path):
            raise _error(errno.EEXIST, path)
        if not self._disk.is_directory(os.path.dirname(path)):
            raise _error(errno.ENOENT, path)
        self._disk.mkdir(path)

    def _rmdir(self, path: str) -> None:
        if self._disk.listdir(path):
            raise _error(errno.ENOTEMPTY, path)
        self._disk.rmtree(path)

    def _scandir(self, path: str) -> AbstractContextManager[list[SimpleNamespace]]:
        def entry(child: str) -> SimpleNamespace:
            is_directory = self._disk.is_directory(child)
            return SimpleNamespace(path=child, is_dir=lambda follow_symlinks: is_directory)

        return nullcontext([entry(f"{path}/{name}") for name in self._disk.listdir(path)])


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)
