"""Exercises the driver in a process that lacks the Unix-only parts of the standard library.

Usage: ``python without_unix.py ADDRESS CAFILE CERTFILE KEYFILE OTHER_CAFILE``. It runs as a script,
because the features must be gone before the driver is imported.
"""

from __future__ import annotations

import asyncio  # its Unix event loop loads before the features are removed
import importlib
import importlib.util
import os
import sqlite3
import sys
from contextlib import closing
from typing import Any

MODULES = ("fcntl", "resource", "pwd", "grp", "termios", "tty", "pty", "syslog", "uvloop")
ATTRIBUTES = {
    "os": "fork register_at_fork get_blocking getuid geteuid getgid chown fchmod fdatasync pread pwrite statvfs "
    "sysconf uname memfd_create sched_getaffinity posix_fallocate O_NONBLOCK O_CLOEXEC O_DIRECTORY",
    "select": "poll epoll POLLIN",
    "selectors": "PollSelector EpollSelector",
    "socket": "AF_UNIX TCP_KEEPIDLE TCP_KEEPINTVL TCP_USER_TIMEOUT TCP_INFO MSG_DONTWAIT MSG_NOSIGNAL SO_REUSEPORT",
    "signal": "SIGHUP SIGALRM SIGUSR1 SIGPIPE SIGKILL pthread_sigmask setitimer",
    "time": "clock_gettime CLOCK_BOOTTIME",
}


def remove_unix_features() -> asyncio.AbstractEventLoop:
    """Remove the features, and return an event loop that was created while they existed."""
    selectors = importlib.import_module("selectors")
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
    for name, attributes in ATTRIBUTES.items():
        for attribute in attributes.split():
            vars(importlib.import_module(name)).pop(attribute, None)
    os.supports_dir_fd.clear()  # as on Windows, so that shutil chooses its portable rmtree() when it is imported
    sys.modules.pop("shutil", None)
    sys.modules.update(dict.fromkeys(MODULES))  # None makes an import fail
    sys.addaudithook(refuse_linux_files)
    return loop


def refuse_linux_files(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open":
        assert not str(arguments[0]).startswith(("/proc/", "/sys/")), arguments


def use_blocking_driver(driver: Any, url: str) -> None:
    with closing(driver.connect(url)) as connection, closing(sqlite3.connect("copy #1.db")) as copy:
        connection.executescript("CREATE TABLE t (a)")
        connection.execute("PRAGMA change_log=ON")
        with connection.changes("t") as feed:
            with connection:
                connection.executemany("INSERT INTO t VALUES (?)", [(b"one",), (b"two",)])
            assert len(next(feed).changes) == 2
        with connection.blobopen("t", "a", 1) as blob:
            assert blob.read() == b"one"
        assert any("CREATE TABLE t" in line for line in connection.iterdump())
        connection.backup(copy)
        connection.restore("copy #1.db")
        for _ in range(3):  # a repeated query takes the fast path
            assert connection.execute("SELECT count(*) FROM t").fetchone() == (2,)
        connection.interrupt()


async def use_asyncio_driver(driver: Any, url: str) -> None:
    async with driver.aconnect(url) as connection:
        cursor = await connection.execute("INSERT INTO t VALUES (3) RETURNING a")
        assert await cursor.fetchall() == [(3,)]


def use_sqlalchemy(url: str) -> None:
    sqlalchemy = importlib.import_module("sqlalchemy")
    importlib.import_module("dqlite_py.client.sqlalchemy.aio")
    engine = sqlalchemy.create_engine(url)
    with engine.connect() as connection:
        assert connection.scalar(sqlalchemy.text("SELECT count(*) FROM t")) == 3
    engine.dispose()


def use_django(address: str, tls: dict[str, str]) -> None:
    database = {"ENGINE": "dqlite_py.django", "HOST": address, "NAME": "app", "OPTIONS": tls}
    importlib.import_module("django.conf").settings.configure(DATABASES={"default": database})
    with closing(importlib.import_module("django.db").connection) as connection, connection.cursor() as cursor:
        assert cursor.execute("SELECT count(*) FROM t WHERE a = %s", [3]).fetchone() == (1,)


def main(address: str, *files: str) -> None:
    loop = remove_unix_features()
    driver = importlib.import_module("dqlite_py")
    importlib.import_module("dqlite_py.client.sockets").HAS_KERNEL_TIMEOUTS = False  # as on other systems
    tls = dict(zip(("cafile", "certfile", "keyfile"), files, strict=False))
    url = f"dqlite://{address}/app?create=true" + "".join(f"&{name}={path}" for name, path in tls.items())
    use_blocking_driver(driver, url)
    with closing(loop):
        loop.run_until_complete(use_asyncio_driver(driver, url))
    use_sqlalchemy(url)
    if importlib.util.find_spec("django"):
        use_django(address, tls)
    if files:
        try:
            driver.connect(url, cafile=files[3])
        except driver.OperationalError as error:
            print(error)
    imported = {
        name.removeprefix("dqlite_py.lib.system.") for name in sys.modules if name.startswith("dqlite_py.lib.system.")
    }
    assert imported == {"time_zone", *(("tls", "tls.trust", "tls.pem", "tls.der", "memory_file") if files else ())}


if __name__ == "__main__":
    main(*sys.argv[1:])
