"""The redirected files: recognizing their paths, their placeholders, and refusing direct access."""

from __future__ import annotations

import errno
import os
import stat
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

# SQLite refuses a file with this content as "not a database".
PLACEHOLDER: Final = (
    b"This file is a placeholder and contains no data. The database is in a dqlite_py cluster.\n"
    b"Start the program with `dqlite-py run`, and make backups with `dqlite-py snapshot`.\n"
)
_NO_DIRECT_ACCESS: Final = (
    "the database is in a dqlite_py cluster, so its file cannot be opened, copied, moved or deleted; "
    "make backups with Connection.backup() or `dqlite-py snapshot`"
)
_READ_BITS: Final = stat.S_IRUSR | stat.S_IRGRP | stat.S_IROTH
_original_access: Final = os.access
SQLITE_CANTOPEN: Final = 14
URL_BY_PATH: Final[dict[str, str]] = {}
_FILE_NAMES: Final[set[str]] = set()  # the last components of the keys of URL_BY_PATH
_is_own_access: Final = ContextVar("is_own_access", default=False)
# For each audit event that removes or replaces a directory entry, or gives a file another name: the
# positions of each path and of the directory descriptor that it is relative to.
_ENTRY_EVENTS: Final = {"os.remove": ((0, 1),), "os.rename": ((0, 2), (1, 3)), "os.link": ((0, 2), (1, 3))}
_CONTENT_EVENTS: Final = frozenset(("open", "os.truncate"))
_AUDITED_EVENTS: Final = frozenset(("sqlite3.connect", *_ENTRY_EVENTS, *_CONTENT_EVENTS))


class RedirectedDatabase(NamedTuple):
    """A redirected file as ``sqlite3.connect`` was asked to open it."""

    path: str
    url: str
    is_read_only: bool


def operational_error(message: str) -> Exception:
    """Return the driver's OperationalError, which is also a ``sqlite3.OperationalError``."""
    from dqlite_py.sql.session.exceptions import OperationalError

    return OperationalError(message, SQLITE_CANTOPEN, "SQLITE_CANTOPEN")


def add_redirections(url_by_path: dict[str, str]) -> None:
    """Record redirections. The paths are absolute, with symbolic links resolved."""
    URL_BY_PATH.update(url_by_path)
    _FILE_NAMES.update(map(os.path.basename, url_by_path))


def redirected_path(path: str) -> str | None:
    """Return the key of ``URL_BY_PATH`` that ``path`` leads to, or None for any other file."""
    if "\0" in path or not (os.path.basename(path) in _FILE_NAMES or os.path.islink(path)):
        return None
    real_path = os.path.realpath(path)
    # A directory that did not exist at the start may have become a symbolic link.
    return next((known for known in list(URL_BY_PATH) if os.path.realpath(known) == real_path), None)


def find_database(database: Any) -> RedirectedDatabase | None:
    """Return the redirection for the first argument of ``sqlite3.connect``, or None if it has none.

    A name that starts with ``file:`` is always a URI, as in the SQLite of most Linux distributions.
    """
    name = os.fsdecode(database)
    options: dict[str, str] = {}
    if name.startswith("file:"):
        uri = urlsplit(name)
        name, options = os.fsdecode(unquote_to_bytes(os.fsencode(uri.path))), dict(parse_qsl(uri.query))
    if options.get("mode") == "memory" or options.get("vfs") == "memdb" or (path := redirected_path(name)) is None:
        return None
    is_immutable = options.get("immutable", "").lower() in {"1", "on", "true", "yes"}
    return RedirectedDatabase(path, URL_BY_PATH[path], options.get("mode") == "ro" or is_immutable)


def require_no_data(path: str) -> bytes:
    """Return the content of ``path``, which is empty or a placeholder.

    Raises OperationalError if the file or its journal contains anything else.
    """
    try:
        content = _read_start(path)
        has_journal = any(_read_start(path + suffix) for suffix in ("-wal", "-journal"))
    except OSError as error:
        raise operational_error(f"cannot redirect {path}: {error.strerror}") from error
    # Another process may be writing the placeholder, or a full disk may have cut it short.
    if has_journal or not PLACEHOLDER.startswith(content):
        raise operational_error(
            f"cannot redirect {path}: the file or its journal contains data, which the program would no longer "
            f'see. Load it with `dqlite-py sql DATABASE --create -c ".restore {path}"` if you need it, '
            "then move it away"
        )
    return content


def create_placeholder(path: str) -> None:
    """Write the placeholder unless it exists. Raises OperationalError instead of replacing data.

    The placeholder has no read permission, so that tools such as cp and tar fail on it.
    """
    is_complete = require_no_data(path) == PLACEHOLDER
    try:
        if not is_complete:
            # Without truncation, concurrent processes write the same bytes to the same offset.
            with open(_open_own(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
                file.write(PLACEHOLDER)
        if (mode := stat.S_IMODE(os.stat(path).st_mode)) & _READ_BITS:
            _try_chmod(path, mode & ~_READ_BITS)
    except OSError as error:
        raise operational_error(
            f"unable to open database file: cannot create the placeholder {path}: {error.strerror}"
        ) from error


def _try_chmod(path: str, mode: int) -> None:
    """Change a file's mode, unless another user owns it or its file system does not allow that."""
    try:
        os.chmod(path, mode)
    except OSError as error:
        if error.errno not in {errno.EPERM, errno.EACCES, errno.EROFS, errno.ENOTSUP}:
            raise


def access(path: Any, mode: int, **options: Any) -> bool:
    """Replace ``os.access``, and report a placeholder as readable, because programs test their file."""
    is_plain_path = isinstance(path, str | bytes | os.PathLike) and options.get("dir_fd") is None
    if mode & os.R_OK and is_plain_path and redirected_path(os.fsdecode(path)):
        mode &= ~os.R_OK
    return _original_access(path, mode, **options)


def replace_os_access() -> None:
    """Install ``access`` in the module ``os``."""
    for supporting in (os.supports_dir_fd, os.supports_effective_ids, os.supports_follow_symlinks):
        if _original_access in supporting:
            supporting.add(access)
    vars(os).update(access=access)


def _read_start(path: str) -> bytes:
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file")
        with open(_open_own(path, os.O_RDONLY), "rb") as file:
            return file.read(len(PLACEHOLDER) + 1)
    except FileNotFoundError:
        return b""
    except PermissionError:
        status = os.stat(path)
        if status.st_mode & _READ_BITS or status.st_size != len(PLACEHOLDER):
            raise
        return PLACEHOLDER  # no database or journal has this size


def _open_own(path: str, flags: int) -> int:
    token = _is_own_access.set(True)
    try:
        return os.open(path, flags | getattr(os, "O_BINARY", 0), 0o644)
    finally:
        _is_own_access.reset(token)


def refuse_direct_access(event: str, arguments: tuple[Any, ...]) -> None:
    """An audit hook that raises if Python code treats a redirected file as a local one.

    Reading or deleting a file that does not exist is left to fail by itself.
    """
    if event not in _AUDITED_EVENTS or not isinstance(arguments[0], str | bytes | os.PathLike):
        return
    if event == "sqlite3.connect":
        if database := find_database(arguments[0]):
            raise operational_error(
                f"cannot open {database.path} with the original sqlite3.connect: the file is redirected. "
                "Call dqlite_py.redirect() before this code is imported, or use `dqlite-py run`"
            )
    elif event in _CONTENT_EVENTS:
        if not _is_own_access.get():
            creates = event == "open" and bool(arguments[2] & os.O_CREAT)
            _refuse(redirected_path(os.fsdecode(arguments[0])), creates=creates)
    else:
        for path_at, directory_at in _ENTRY_EVENTS[event]:
            _refuse(_redirected_entry(os.fsdecode(arguments[path_at]), arguments[directory_at]), creates=path_at == 1)


def _redirected_entry(name: str, directory_fd: int | None) -> str | None:
    """Return the redirected path that a directory entry is. A link to it is not."""
    directory, file_name = os.path.split(name)
    if file_name not in _FILE_NAMES:
        return None
    for known in list(URL_BY_PATH):
        if os.path.basename(known) == file_name and os.path.isdir(os.path.dirname(known)):
            actual = os.stat(directory or os.curdir, dir_fd=None if directory_fd == -1 else directory_fd)
            if os.path.samestat(actual, os.stat(os.path.dirname(known))):
                return known
    return None


def _refuse(path: str | None, *, creates: bool) -> None:
    if path is not None and (creates or os.path.exists(path)):
        import logging  # not needed at the start of every process

        # The program may catch the error without showing its reason, as Trac's hotcopy does.
        logging.getLogger(__name__).warning("refused access to %s: %s", path, _NO_DIRECT_ACCESS)
        raise PermissionError(errno.EPERM, _NO_DIRECT_ACCESS, path)
