"""A TCP proxy that passes k3s's connections to the local member, or else relays them to another one.

k3s reads its list of endpoints only at its start. Its second endpoint is therefore this proxy,
which follows the cluster's membership. TLS passes through: every member's certificate is valid for
127.0.0.1, and the member verifies k3s's certificate.

The proxy runs on every machine and is usually idle. To save memory, it imports neither asyncio,
logging nor OpenSSL.

Usage: python -m dqlite_py.cli.installer.proxy PORT LOCAL_URL DATA_DIRECTORY CACHE_FILE

With port 0, the program only keeps the cache file current.
"""

from __future__ import annotations

import json
import os
import select
import socket
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from dqlite_py.cli.installer.proxy_relay import relay
from dqlite_py.system.handoff import MAX_MESSAGE_BYTES, handoff_address, handoff_socket, is_same_user

RETRY_INTERVAL_S: Final = 2.0
ACCEPT_RETRY_S: Final = 0.1
LISTEN_BACKLOG: Final = 1024
THREAD_STACK_BYTES: Final = 512 << 10  # the default of 8 MiB would exhaust a 32-bit address space
_SIGKILL: Final = 9


def _log(message: str) -> None:
    with suppress(OSError):  # a broken log must not disconnect k3s
        sys.stderr.write(f"{message}\n")


class Poller:
    """The child process that asks the cluster for its members.

    It runs the proxy's own command with port 0. Every release maintains the cache file under that
    command, so it also works after the program's files were upgraded or rolled back.
    """

    def __init__(self, arguments: Sequence[str]) -> None:
        isolation = ["-I"] if sys.flags.isolated else []
        self._command = [sys.executable, *isolation, "-m", "dqlite_py.cli.installer.proxy", "0", *arguments]
        self._input, _ = os.pipe()  # the other end closes when this process exits
        self._pid = 0
        self._next_start_s = 0.0

    def ensure_running(self) -> None:
        """Start the process unless it runs, or was started only a moment ago."""
        if self._pid and os.waitpid(self._pid, os.WNOHANG)[0]:
            self._pid = 0
        if self._pid or time.monotonic() < self._next_start_s:
            return
        self._next_start_s = time.monotonic() + RETRY_INTERVAL_S
        actions = [(os.POSIX_SPAWN_DUP2, self._input, 0)]
        try:
            self._pid = os.posix_spawn(sys.executable, self._command, os.environ, file_actions=actions)
        except OSError as error:
            _log(f"cannot update the member list: {error}")

    def stop(self) -> None:
        """End the process, if it runs."""
        if self._pid:
            os.kill(self._pid, _SIGKILL)
            os.waitpid(self._pid, 0)
            self._pid = 0


class MemberCache:
    """The other voters' client URLs. They are in a file, because the local member may be down after a reboot."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.unsaved: list[str] | None = None  # a list that could not be written, as on a full disk

    def load(self) -> list[str]:
        """Return the URLs in the order in which they are tried."""
        return list(dict.fromkeys([*(self.unsaved or ()), *self._read()]))

    def store(self, urls: list[str]) -> None:
        """Replace the list. After an error, it remains in ``unsaved``."""
        try:
            if urls != self._read():
                with open(f"{self._path}.new", "w") as file:
                    json.dump(urls, file)
                    file.flush()
                    os.fsync(file)
                os.replace(file.name, self._path)
                _log(f"the other members are now: {', '.join(urls) or 'none'}")
            self.unsaved = None
        except OSError as error:
            if urls != self.unsaved:
                _log(f"cannot save the member list: {error}")
            self.unsaved = urls

    def _read(self) -> list[str]:
        try:
            with open(self._path, "rb") as file:
                return list(map(str, json.load(file)))
        except (OSError, TypeError, ValueError):  # the next report replaces a missing or damaged file
            return []


class Proxy:
    """Accepts connections. While it is linked to the local member, it has no timer and holds no connection."""

    def __init__(self, local_url: str, data_directory: str, cache: str) -> None:
        self._local_url = local_url
        self._data_directory = data_directory
        self._cache = MemberCache(cache)
        self._poller = Poller([local_url, data_directory, cache])
        self._link: socket.socket | None = None
        self._events = select.poll()

    def serve(self, listener: socket.socket) -> None:
        """Serve a listening socket forever."""
        listener.setblocking(False)
        self._events.register(listener, select.POLLIN)
        ready: dict[int, int] = {}
        while True:
            if self._link is not None and self._link.fileno() in ready:
                self._receive_members(self._link)
            if self._link is None and not self._try_link():
                self._poller.ensure_running()
            elif self._cache.unsaved is not None and not ready:
                self._cache.store(self._cache.unsaved)
            if listener.fileno() in ready:
                self._accept(listener)
            is_settled = self._link is not None and self._cache.unsaved is None
            ready = dict(self._events.poll(None if is_settled else RETRY_INTERVAL_S * 1000))

    def _try_link(self) -> bool:
        with suppress(OSError), handoff_socket() as link:  # the member is down, or its release has no such socket
            link.connect(handoff_address(self._data_directory))
            if is_same_user(link):
                self._link = link.dup()
                self._events.register(self._link, select.POLLIN)
                _log("passing new connections to the local member")
        return self._link is not None

    def _receive_members(self, link: socket.socket) -> None:
        try:
            urls = json.loads(link.recv(MAX_MESSAGE_BYTES))
        except (OSError, ValueError):  # the message is empty when the member has closed the link
            _log("lost the local member; relaying new connections")
            self._events.unregister(link)
            link.close()
            self._link = None
            time.sleep(ACCEPT_RETRY_S)  # a member that closes every link must not cause a busy loop
        else:
            self._poller.stop()
            self._cache.store(urls)

    def _accept(self, listener: socket.socket) -> None:
        try:
            client, _ = listener.accept()
            with client:
                if not self._try_handoff(client):
                    urls = [self._local_url, *self._cache.load()]
                    threading.Thread(target=relay, args=(client.dup(), urls), daemon=True).start()
        except (BlockingIOError, ConnectionAbortedError):
            return
        except (OSError, RuntimeError) as error:  # no file descriptor or thread is left
            _log(f"cannot serve a connection: {error}")
            time.sleep(ACCEPT_RETRY_S)

    def _try_handoff(self, client: socket.socket) -> bool:
        if self._link is None:
            return False
        try:
            socket.send_fds(self._link, [b"c"], [client.fileno()])
        except OSError:  # the member has just stopped, or its queue is full
            return False
        return True


def main(port: str, local_url: str, data_directory: str, cache: str) -> None:
    """Run the proxy on the loopback address or, with port 0, its child process."""
    if int(port):
        threading.stack_size(THREAD_STACK_BYTES)
        with socket.create_server(("127.0.0.1", int(port)), backlog=LISTEN_BACKLOG) as listener:
            Proxy(local_url, data_directory, cache).serve(listener)
    else:
        from dqlite_py.cli.installer.proxy_members import poll_members  # it takes 9 MB of memory

        poll_members(local_url, data_directory, cache)


if __name__ == "__main__":
    main(*sys.argv[1:])
