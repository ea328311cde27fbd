"""The replication layer of the previous release, loaded beside the checkout's.

Its Raft core, log, peer protocol and replica are the released code. SQLite's layer and the services
are the checkout's, as are the types that they and the checkers exchange with a replica.
"""

from __future__ import annotations

import re
import sys
from dataclasses import fields, is_dataclass
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from dqlite_py.lib.seams import GuardedWorker
from dqlite_py.raft import messages
from harness import released
from tests.raft import ready

_PACKAGE = "previous_dqlite_py"
# The released replica imports ``released_errors``, which the checkout lacks.
_RELEASED_IMPORT = re.compile(r"(?<=from )dqlite_py(?=\.(raft|journal|peers|replica)\b| import released_errors)")
# The release imports these packages of the checkout by other names.
_LIB_IMPORT = re.compile(r"(?<=from dqlite_py)(?=\.(config|crc32|disk_activity|loop|metrics|seams|system)\b)")
_SHARED_MODULES = ("raft.errors", "raft.confchange", "replica.contract")


class _RenamingLoader(SourceFileLoader):
    """Loads a released module so that it imports the other released modules."""

    def get_code(self, fullname: str) -> CodeType:
        source = _RELEASED_IMPORT.sub(_PACKAGE, Path(self.path).read_text())
        source = _LIB_IMPORT.sub(".lib", source).replace("from dqlite_py.sqlite", "from dqlite_py.replica.sqlite")
        source = source.replace("def _run(self, job:", "def run_inline(self, job:")  # of a ``GuardedWorker``
        return compile(source, self.path, "exec")

    @classmethod
    def find_spec(cls, name: str, path: Any, _target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith(f"{_PACKAGE}.") else None
        if spec is not None and spec.origin is not None:
            spec.loader = cls(name, spec.origin)
        return spec


def _run_inline_if_idle(guarded: GuardedWorker, job: Any) -> Any:
    return guarded._worker.run_inline_if_idle(partial(guarded.run_inline, job))


@cache
def _install() -> None:
    GuardedWorker.run_inline_if_idle = _run_inline_if_idle  # only the release calls it
    package = sys.modules[_PACKAGE] = ModuleType(_PACKAGE)
    package.__path__ = [str(released.source() / "dqlite_py")]
    sys.meta_path.insert(0, _RenamingLoader)
    # The release also exchanges messages with its storage.
    extended = sys.modules[f"{_PACKAGE}.raft.messages"] = ModuleType(messages.__name__)
    vars(extended).update(vars(messages), Message=ready.StorageMessage, SoftState=ready.SoftState)
    vars(extended).update(LOCAL_APPEND_THREAD=ready.LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD=ready.LOCAL_APPLY_THREAD)
    for name in _SHARED_MODULES:
        sys.modules[f"{_PACKAGE}.{name}"] = import_module(f"dqlite_py.{name}")
    # The checkout's SQL service reads this attribute, which the release does not record.
    import_module(f"{_PACKAGE}.replica.write.write_lock").InteractiveTransaction.has_timed_out = False
    # The checkout's watches pass a hint that the release does not take.
    replica = import_module(f"{_PACKAGE}.replica.replica").Replica
    read_inline = replica.read_inline
    replica.read_inline = lambda self, query, **_hints: read_inline(self, query)


def _released_name(module: str) -> str:
    return re.sub(r"\.replica(?=\.(journal|peers|sqlite)\b)", "", module)


def counterpart(definition: Any) -> Any:
    """Return the release's version of a class or function of the replication layer. Raises NotInClone."""
    _install()
    module = _released_name(definition.__module__).replace("dqlite_py", _PACKAGE, 1)
    return getattr(import_module(module), definition.__name__)


def converted(settings: Any) -> Any:
    """Return the release's version of a dataclass of settings. Fields that have their default get the release's."""
    if not is_dataclass(settings) or not _RELEASED_IMPORT.search(f"from {_released_name(settings.__module__)}"):
        return settings
    kind = counterpart(type(settings))
    known = {field.name for field in fields(kind)}
    given = [one.name for one in fields(settings) if one.name in known and getattr(settings, one.name) != one.default]
    return kind(**{name: converted(getattr(settings, name)) for name in given})
