"""Validation of the paths of the data directory and the snapshot directory.

The snapshot directory may be on a disk that is temporarily missing, so it is only checked for
mistakes that mounting the disk would not fix.
"""

from __future__ import annotations

import json
import logging
import os
import stat
from ipaddress import ip_address
from threading import Thread, Timer

from dqlite_py.errors import InvalidSetting

log = logging.getLogger(__name__)

MAX_PATH_BYTES = 480  # SQLite allows 512, and the databases are in subdirectories
MIN_FREE_BYTES = 18 << 20  # for a new member: two log segments and a little more
SLOW_DISK_WARNING_S = 5.0
PATH_CHECK_TIMEOUT_S = 1.0
MEMBER_FILE_NAMES = ("LOCK", "identity.json", "manifest", "token", "raft", "db", "pki")
OTHER_DIRECTORY_ADVICE = "choose another directory"
OWNER_ADVICE = "run the server as the owner, or correct the ownership and permissions"
PEER_URLS_FILE = "peer-urls.json"
"""The peer URLs that the member advertised at its last start. Only a hint: it may be missing."""
ADDRESS_FILE = "address"
"""The address to which ``--follow-address`` last moved the member. It is replaced only when that address changes."""


def default_data_directory(member_name: str) -> str:
    """Return the data directory of a member without ``--data-dir``, relative to its working directory."""
    return f"{member_name}.dqlite"


def default_snapshot_directory(data_dir: str) -> str:
    """Return the destination of a member without ``--snapshot-dir``. ``data_dir`` has its links resolved."""
    return f"{data_dir}-snapshots"


def followed_address(data_directory: str) -> str:
    """Return the address to which the member in this data directory last moved; "" if it never moved."""
    try:
        with open(f"{data_directory}/{ADDRESS_FILE}", encoding="ascii") as file:
            return str(ip_address(file.read().strip()))
    except (OSError, ValueError):
        return ""


def last_peer_urls(directory: str) -> tuple[str, ...]:
    """Return the peer URLs that the member in this data directory last advertised, if known."""
    try:
        with open(f"{directory}/{PEER_URLS_FILE}", encoding="utf-8") as file:
            return tuple(map(str, json.load(file)["peer_urls"]))
    except (OSError, ValueError, LookupError, TypeError):
        return ()


def has_member_data(directory: str) -> bool:
    """Return whether a server has been started on this data directory before."""
    return os.path.lexists(os.path.join(directory, "identity.json"))


def resolve_data_directory(path: str) -> str:
    """Return the absolute path of the data directory, with symbolic links resolved.

    Creates nothing. Raises InvalidSetting if a server running as this user could not store its data
    there. Logs a warning if the disk does not respond.
    """
    silent = Timer(SLOW_DISK_WARNING_S, log.warning, (f"the disk that holds {path} is not responding; still waiting",))
    silent.daemon = True
    silent.start()
    try:
        return _require_usable(path)
    finally:
        silent.cancel()


def reject_file_as_snapshot_directory(path: str, setting: str = "snapshot-dir") -> None:
    """Raise InvalidSetting if ``path`` or one of its ancestors is a file.

    A missing or hanging disk is no error, because a server can run without snapshots.
    """
    files: list[str] = []

    def look() -> None:
        existing = os.path.abspath(path)
        while not os.path.exists(existing):
            existing = os.path.dirname(existing)
        if not os.path.isdir(existing):
            files.append(existing)

    looking = Thread(target=look, daemon=True)
    looking.start()
    looking.join(PATH_CHECK_TIMEOUT_S)
    if files:
        reason = f"{files[0]} is a file, not a directory; choose another directory"
        raise InvalidSetting(setting=setting, reason=reason)


def _require_usable(path: str) -> str:
    _require_no_dangling_link(path)
    real = os.path.realpath(path)
    if len(os.fsencode(real)) > MAX_PATH_BYTES:
        raise _refused(f"{real[:40]}... is longer than {MAX_PATH_BYTES} bytes")
    existing = real
    while True:  # ends at the root of the file system, which always exists
        try:
            mode = os.stat(existing).st_mode
            break
        except FileNotFoundError:
            existing = os.path.dirname(existing)
        except OSError as error:
            raise _refused(f"cannot access {existing}: {error.strerror}") from None
    if not stat.S_ISDIR(mode):
        raise _refused(f"{existing} is a file, not a directory")
    # In another directory, an existing member would start without its data.
    is_member = has_member_data(real)
    _require_writable(existing, OWNER_ADVICE if is_member else OTHER_DIRECTORY_ADVICE)
    if existing == real:
        own = os.geteuid()
        remedy = f"run `chown -R {own} {real}` as root" if os.stat(real).st_uid == own else OTHER_DIRECTORY_ADVICE
        for name in MEMBER_FILE_NAMES:
            _require_writable(os.path.join(real, name), remedy)
    if not is_member:
        _require_free_space(existing)
    return real


def _require_free_space(path: str) -> None:
    """Raise InvalidSetting if the disk has too little free space to create a new member."""
    room = os.statvfs(path)
    free_bytes = room.f_bavail * room.f_frsize
    if free_bytes < MIN_FREE_BYTES:
        raise _refused(
            f"not enough disk space in {path} ({free_bytes >> 20} MiB free, {MIN_FREE_BYTES >> 20} MiB "
            "needed for a new member)",
            "free some space, or choose another directory",
        )


def _require_no_dangling_link(path: str) -> None:
    """Raise InvalidSetting if the data directory or an ancestor is a dangling symbolic link.

    Such a link may point to a disk that is not mounted. Without this check, the server would start
    as a new member without its data.
    """
    link = os.path.abspath(path)
    while link != os.path.dirname(link):
        if os.path.islink(link) and not os.path.exists(link):
            raise InvalidSetting(
                setting="data-dir",
                reason=f"{link} is a symbolic link to {os.readlink(link)}, which does not exist; mount its disk, or "
                "remove the link",
            )
        link = os.path.dirname(link)


def _require_writable(path: str, remedy: str) -> None:
    if not os.path.lexists(path) or os.access(path, os.W_OK):
        return
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        raise _refused(f"{path} is on a read-only file system", "check the disk, and mount it read-write")
    owner, own = os.stat(path).st_uid, os.geteuid()
    raise _refused(f"{path} is not writable by user {own} (its owner is user {owner})", remedy)


def _refused(reason: str, remedy: str = OTHER_DIRECTORY_ADVICE) -> InvalidSetting:
    return InvalidSetting(setting="data-dir", reason=f"{reason}; {remedy}")
