"""``Node``: the public interface of a member that runs inside an application."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError
from concurrent.futures import TimeoutError as NotYet
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self

from dqlite_py.client import Connecting, Connection, OperationalError
from dqlite_py.client.connection import call_factory
from dqlite_py.errors import InvalidSetting, ServerStopped, StartRefused
from dqlite_py.lib.config import ServerConfig, flag_aliases, flag_names, load
from dqlite_py.lib.config.settings import UNNAMED_PORTS_MESSAGE
from dqlite_py.lib.system.log_fields import InlineFieldsHandler
from dqlite_py.server.backup_checks import require_valid_backup_settings
from dqlite_py.server.embedded.direct_reads import read_directly
from dqlite_py.server.embedded.thread import FORKED_MESSAGE, MemberThread
from dqlite_py.server.embedded.transport import AsyncInProcessTransport, InProcessTransport
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.session import Policy, Session
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.transport import run_blocking

log = logging.getLogger(__name__)
LOG_FIELDS_HANDLER = InlineFieldsHandler()

STOP_TIMEOUT_S: Final = 15.0  # stopping normally takes a second or two
Urls = str | Sequence[str]


class Node:
    """A cluster member that runs in a background thread of this process.

    With an empty ``data_dir``, the node starts a new cluster. If ``server`` is the client URL of an
    existing member, the node instead joins that member's cluster, using ``token`` as the cluster's
    secret. With a ``data_dir`` that already belongs to a cluster, the node resumes its membership.
    With ``replica``, the node joins as a read replica, which has all data but does not vote.

    The node opens only the ports that the program names. Every member of a cluster of several needs
    both ``listen_client_urls`` and ``listen_peer_urls``.

    ``flags`` holds further flags of ``dqlite-py server`` by name, such as ``{"election-timeout":
    2000}``. The node reads no environment variables, and leaves signal handlers and the logging
    configuration to the application.

    If the member fails, ``failed`` is called with the exception on the member's thread. Without
    that callback, the next call of a method raises the exception. The constructor raises
    InvalidSetting for an unknown or invalid setting.
    """

    def __init__(
        self,
        data_dir: str | os.PathLike[str],
        *,
        name: str = "default",
        listen_client_urls: Urls = "",
        listen_peer_urls: Urls = "",
        server: str = "",
        token: str = "",
        replica: bool = False,
        flags: Mapping[str, Any] | None = None,
        failed: Callable[[BaseException], None] | None = None,
    ) -> None:
        logging.getLogger("dqlite_py").addHandler(LOG_FIELDS_HANDLER)
        extra_flags = {flag.replace("_", "-"): value for flag, value in (flags or {}).items()}
        known = {every for flag in flag_names() for every in flag_aliases(flag)}
        for flag in extra_flags.keys() - known:
            raise InvalidSetting(setting=flag, reason="`dqlite-py server` has no such flag; see docs/flags.md")
        settings = {
            "name": name,
            "data-dir": os.fspath(data_dir),
            "listen-client-urls": listen_client_urls or None,
            "listen-peer-urls": listen_peer_urls or None,
            "listen-metrics-urls": "",
            "server": server,
            "token": token,
            "replica": replica,
        }
        self._config = _load_with_named_ports({**settings, **extra_flags})
        require_valid_backup_settings(self._config)
        if self._config.reset.reset_and_exit:
            reason = "an embedded member does not support it; use the flag force_new_cluster instead"
            raise InvalidSetting(setting="cluster-reset", reason=reason)
        for notice in self._config.notices:
            extra = {"setting": notice.setting, "reason": notice.reason}
            log.warning("a setting has no effect", extra=extra)
        self._on_failure = failed
        self._failure: BaseException | None = None
        self._member: MemberThread | None = None

    def start(self, timeout_s: float = 60.0) -> Self:
        """Start the member and wait until it serves clients.

        The cluster may not have a leader yet; use ``ready`` to wait for one.

        Raises StartRefused, or a subclass such as DataDirInUse, if the member cannot start or has
        not started within ``timeout_s``. Raises Fatal if the member's data is damaged. A stopped
        node can be started again.
        """
        self._raise_failure()
        if self._member is not None:
            raise StartRefused(reason="the node is already running")
        member = self._member = MemberThread(self._config, self._handle_failure)
        member.start()
        try:
            member.server_future.result(timeout_s)
        except NotYet:
            self.stop()
            raise StartRefused(
                reason=f"the node did not start within {timeout_s:g} s; see the log of the logger dqlite_py"
            ) from None
        except BaseException:
            self.stop()
            raise
        return self

    def stop(self) -> None:
        """Transfer leadership and stop the member. Acknowledged writes are preserved.

        Calls in flight on other threads are cancelled. Does nothing if the member is not running.
        Raises TimeoutError if it has not stopped after 15 seconds. With ``auto_restore``, it instead
        waits until the backups have every write, and raises an error if they cannot be saved.
        """
        member, self._member = self._member, None
        if member is not None and not member.stop(None if self._config.join.auto_restore else STOP_TIMEOUT_S):
            raise TimeoutError(f"the node did not stop within {STOP_TIMEOUT_S:g} s")
        self._raise_failure()

    def ready(self, timeout_s: float = 0.0) -> bool:
        """Wait up to ``timeout_s`` for the member to become a voter in a cluster with a leader, and
        return whether it has. A read replica is ready once it has caught up for the first time, and
        after a restart even without a leader.
        """
        self._raise_failure()
        if self._member is None:
            return False
        try:
            self._member.ready_future.result(timeout_s)
        except (NotYet, ServerStopped):
            return False
        return True

    def data_age_s(self) -> float | None:
        """Return the age of a read replica's data in seconds: local reads see every write that is older.

        The age is about a second while the replica keeps up, and grows while it is cut off. It is
        infinite if it is unknown. Returns None unless the node is a read replica that is ready.
        Raises OperationalError if the member is not running.
        """
        member = self._running()
        try:
            return member.submit(member.measure_data_age_s()).result()
        except (ServerStopped, CancelledError):
            raise OperationalError("the node has stopped") from None

    def connect(self, database: str, **settings: Any) -> Connection:
        """Return an in-process connection to a database, for use by one thread at a time.

        It accepts the settings of ``dqlite_py.connect``, and sqlite3's arguments as keywords. Reads
        run in the caller's thread, as in ``sqlite3``; with consistency ``local`` they contact no
        other member. No password is required, because the application has access to the member's
        files anyway. Raises OperationalError if the member is not running or the database does not
        exist.
        """
        return call_factory(database, lambda given: self._open_session(self._settings(database, given)), (), settings)

    def _open_session(self, settings: Settings) -> Session:
        member = self._running()
        servers = FailoverClient(settings, lambda _address: InProcessTransport(member))
        read = partial(read_directly, member)
        return Session(
            settings, servers, Policy(caches_queries=False, heartbeat_client=servers.clone, read_directly=read)
        )

    def aconnect(self, database: str, **settings: Any) -> Connecting:
        """Open an in-process asyncio connection. Await the result, or use it in ``async with``.

        It accepts the same settings as ``connect``. Reads run on the member's threads, so they do
        not block the application's event loop.
        """
        given = self._settings(database, settings)
        member = self._running()
        servers = partial(FailoverClient, given, lambda _address: AsyncInProcessTransport(member))
        blocking = partial(FailoverClient, given, lambda _address: InProcessTransport(member))
        return Connecting(lambda: Session(given, servers(), Policy(caches_queries=False, heartbeat_client=blocking)))

    def set_quota(self, database: str, quota_bytes: int) -> None:
        """Limit the size of a database to ``quota_bytes``; 0 removes the limit.

        The quota is in force when this method returns. A database that is already larger keeps its
        data, but writes that would grow it fail with SQLITE_FULL. Raises OperationalError if the
        database does not exist or cannot be reached.
        """
        with closing(self.connect(database)) as connection:
            run_blocking(admin.set_quota(connection.session.servers, database, quota_bytes))

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _settings(self, database: str, given: dict[str, Any]) -> Settings:
        own = {"addresses": (self._config.member.name,), "database": database}
        return Settings().with_changes(**{**given, **own})

    def _running(self) -> MemberThread:
        self._raise_failure()
        if self._member is None:
            raise OperationalError("the node is not running: call start() first")
        if self._member.is_in_forked_child:
            raise OperationalError(FORKED_MESSAGE)
        return self._member

    def _handle_failure(self, error: BaseException) -> None:
        if self._on_failure is None:
            self._failure = error
        else:
            self._on_failure(error)

    def _raise_failure(self) -> None:
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure


def _load_with_named_ports(flags: Mapping[str, Any]) -> ServerConfig:
    """Return the configuration for ``flags``, without the ports that a server would open by default."""
    config = load(flags, {}, {})
    member = config.member
    if not flags["listen-client-urls"]:
        member = replace(member, listen_client_urls=())
    if not flags["listen-peer-urls"]:
        member = replace(member, listen_peer_urls=())
    if (config.join.server or len(config.join.initial_cluster) > 1) and not member.has_both_ports:
        missing = "listen-peer-urls" if member.listen_client_urls else "listen-client-urls"
        raise InvalidSetting(setting=missing, reason=UNNAMED_PORTS_MESSAGE)
    return replace(config, member=member)
