"""Records the program and the files with which a unit starts, so that the installer can tell what has changed since.

Units run this module before each start, with their name and their input files as arguments. It compares
content, because tools rewrite unchanged files, and small machines often have a wrong clock.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from dqlite_py.version import PRODUCT_VERSION

RECORD_DIRECTORY: Final = Path("/run/dqlite-py.started")
_PROPERTIES: Final = "ActiveState,DropInPaths,EnvironmentFiles,FragmentPath,InvocationID,NeedDaemonReload"
# These files identify the Python packages of a program, and the Debian packages of a bundled one.
_MANIFESTS: Final = ("lib/*/*-packages/*.dist-info/RECORD", "lib/*/*-packages/*.pth", "debian/var/lib/dpkg/status.d/*")
_DROP_IN_SUFFIXES: Final = (".conf", ".yaml", ".yml")
_LARGE_BYTES: Final = 1 << 20
# The next installation drops these parts of the member's unit, which concern only its first start.
_FIRST_START: Final = re.compile(
    rb' \\\n +"?--(restore|bump-revision|mark-compacted)\b.*?(?= \\\n|\n)|\n.* --resume .*\nTimeoutStartSec=infinity'
)


def reason_to_restart(unit: str, inputs: Iterable[Path], planned: Mapping[str, str]) -> str:
    """Return why a unit needs a start or a restart, or "". ``planned`` has content that replaces that of files."""
    properties = _show(unit)
    if properties.get("ActiveState") != ["active"]:
        return "it is not running or not ready"
    record = _read_record(unit)
    if [record.get("invocation")] != properties["InvocationID"]:
        return "the files with which it started are unknown"
    then, now = record["files"], fingerprints([*_unit_files(unit, properties), *inputs], record["large"], planned)
    changed = sorted(name for name in {*then, *now} if then.get(name) != now.get(name))
    return f"it started before a change to {', '.join(changed)}" if changed else ""


def has_new_files(unit: str) -> bool:
    """Return whether a unit's last start had other files than the one before."""
    return bool(_read_record(unit).get("is_new"))


def fingerprints(inputs: Iterable[Path], large: dict[str, str], planned: Mapping[str, str]) -> dict[str, str]:
    """Return a digest for each input that exists. A directory stands for a program, or else for its drop-ins.

    ``large`` caches the digests of large files by their inode and times, which every change invalidates.
    """
    found = {}
    for path in inputs:
        if str(path) in planned:
            found[str(path)] = _digest(os.fsencode(planned[str(path)]))
        elif (path / "bin/dqlite-py").exists():
            manifests = sorted(one for pattern in _MANIFESTS for one in path.glob(pattern))
            parts = [_file_digest(one, large) for one in (*manifests, path / "bin/python")]
            found[str(path)] = _digest(" ".join([PRODUCT_VERSION, *parts]).encode())
        elif path.is_dir():
            files = [*path.iterdir(), *(one for one in map(Path, planned) if one.parent == path)]
            drop_ins = (one for one in files if one.suffix.lower() in _DROP_IN_SUFFIXES and not one.is_dir())
            found |= fingerprints(drop_ins, large, planned)
        elif path.is_file():
            found[str(path)] = _file_digest(path, large)
    return found


def _file_digest(path: Path, large: dict[str, str]) -> str:
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        if status.st_size < _LARGE_BYTES:
            return _digest(file.read())
        key = f"{status.st_dev} {status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"
        if key not in large:
            large[key] = hashlib.file_digest(file, "sha256").hexdigest()
        return large[key]


def _digest(content: bytes) -> str:
    if content.startswith(b"[Unit]") and b"--auto-restore" not in content:
        content = _FIRST_START.sub(b"", content)
    return hashlib.sha256(content).hexdigest()


def _show(unit: str) -> dict[str, list[str]]:
    """Return a unit's properties; none if systemd does not run. Importing cli.service_unit would delay each start."""
    words = ["systemctl", "show", f"--property={_PROPERTIES}", unit]
    properties: dict[str, list[str]] = {}
    for line in os.fsdecode(subprocess.run(words, capture_output=True, check=False).stdout).splitlines():  # noqa: S603
        name, _, value = line.partition("=")
        properties.setdefault(name, []).append(value)
    return properties


def _unit_files(unit: str, properties: Mapping[str, Sequence[str]]) -> Iterator[Path]:
    yield Path(f"/etc/systemd/system/{unit}.d")  # a dry run must see drop-ins that systemd has not loaded
    yield from map(Path, filter(None, (*properties["FragmentPath"], *properties["DropInPaths"][0].split())))
    yield from (Path(one.rpartition(" (ignore_errors=")[0]) for one in properties.get("EnvironmentFiles", ()) if one)


def _loaded(files: Mapping[str, str]) -> dict[str, str]:
    """Return the digests of the files that systemd reads at a reload."""
    return {name: digest for name, digest in files.items() if name.endswith((".service", ".conf"))}


def _read_record(unit: str) -> dict[str, Any]:
    try:
        return dict(json.loads((RECORD_DIRECTORY / unit).read_bytes()))
    except (OSError, ValueError):
        return {}


def main(unit: str, *inputs: str) -> None:
    """Write the record of a unit that is starting. Raises OSError."""
    properties, large = _show(unit), dict[str, str]()
    files = fingerprints([*_unit_files(unit, properties), *map(Path, inputs)], large, {})
    previous = _read_record(unit).get("files", {})
    # A pending reload may concern other units. If it concerns this one, it does not start with the files on the disk.
    if properties["NeedDaemonReload"] != ["no"] and _loaded(files) != _loaded(previous):
        return
    RECORD_DIRECTORY.mkdir(0o700, exist_ok=True)  # some digests are those of secrets
    record = {"invocation": properties["InvocationID"][0], "files": files, "large": large, "is_new": files != previous}
    (RECORD_DIRECTORY / unit).write_text(json.dumps(record))
