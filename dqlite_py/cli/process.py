"""The process of ``dqlite-py server``: loads the settings, then serves until it gets a signal.

This module does not import click, which would otherwise stay in the server's memory.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from types import FunctionType
from typing import Any

from dqlite_py.errors import DqliteError, Fatal, InvalidSetting, InvariantBroken, StartRefused
from dqlite_py.lib.config import ServerConfig, load, parsing
from dqlite_py.lib.config.sources import find_config_file
from dqlite_py.lib.loop.throttle import TENANT_THROTTLE
from dqlite_py.lib.system import memory, open_files
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.event_loop import new_event_loop
from dqlite_py.lib.system.notify import SystemdNotifier
from dqlite_py.lib.system.ownership import as_owner_of
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server.backup_checks import probe_destinations, require_valid_backup_settings
from dqlite_py.server.failures import describe_failure, log_task_failure
from dqlite_py.server.final_backup import FinalBackup
from dqlite_py.server.logs import STDERR, flush_logs, reopen_logs, set_up_logging
from dqlite_py.server.server import ARCHIVE_FLUSH_DEADLINE_S, HostProgram, Server
from dqlite_py.server.server import run_server as serve_until_stopped
from dqlite_py.server.startup import join_as_witness, reset_cluster
from dqlite_py.sql.service.watchdog import is_any_statement_running, run_watchdog
from dqlite_py.version import PRODUCT_VERSION, SERVER_VERSION

log = logging.getLogger(__name__)

EXIT_LOG_BLOCKED = 1  # the same code as for any other failure
GC_YOUNG_THRESHOLD = 10_000  # net allocations between two collections of generation 0
GC_OLD_THRESHOLD = 10  # collections of generation 1 between two full collections
STATEMENT_EXIT_GRACE_S = 0.3  # after the last changes are archived, before the exit is forced
# The event loop releases the GIL for each send and each executor job, and waits this long to get it
# back from a busy thread. The default of 5 ms, several times per request, would add up.
GIL_SWITCH_INTERVAL_S = 0.001


def run_server(config_file: str | None = None, check_config: str | None = None, **flags: Any) -> int:
    """Load the settings, run the server, and return its exit code.

    With ``check_config``, only validate the settings.
    """
    path = find_config_file(config_file, os.environ) or None
    given = {name.replace("_", "-"): value for name, value in flags.items()}
    in_file = read_settings_file(path) if path else {}
    config = load(given, os.environ, in_file)
    require_valid_backup_settings(config)
    if check_config is not None and parsing.parse_bool("check-config", check_config):
        from click import echo

        for notice in config.notices:
            echo(f"{notice.setting} has no effect: {notice.reason}", err=True)
        for fault in probe_destinations(config):
            echo(f"warning: {fault}", err=True)
        echo("The configuration is valid.")
        return 0
    recovers = config.reset.reset_and_exit or config.reset.reset_and_serve or config.join.restore
    with as_owner_of(config.member.data_dir) if recovers else nullcontext():
        return _run(config, given, path, in_file)


def _run(config: ServerConfig, given: dict[str, Any], path: str | None, in_file: dict[str, Any]) -> int:
    """Set up logging, run the server in the configured mode, and return the exit code.

    The modes are a regular server, a witness (a member that only votes), and ``--cluster-reset``.
    ``given`` holds the command line's flags. ``path`` names the settings file, if any, and
    ``in_file`` is that file's content.
    """
    set_up_logging(config.observability)
    log.info("dqlite-py", extra={"version": PRODUCT_VERSION, "serves_etcd": SERVER_VERSION})
    # systemd's watchdog kills a hung server with SIGABRT, and this prints where it hung.
    faulthandler.enable(STDERR)
    for notice in config.notices:
        log.warning("a setting has no effect", extra={"setting": notice.setting, "reason": notice.reason})
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            if config.reset.reset_and_exit:
                from click import echo

                for line in runner.run(reset_cluster(config, OsDisk())):
                    echo(line)
                return 0
            if not config.join.witness:
                code = runner.run(serve(config, lambda: reload_settings(given, path, in_file)))
                _exit_if_statement_runs(code)
                return code
            runner.run(join_as_witness(config, OsDisk()))
        from dqlite_py.cli import witness  # imported lazily: a server does not need it

        witness.exec_witness(given, in_file)
    except (DqliteError, ExceptionGroup) as error:
        reason = find_stop_reason(error)
        if reason is None:
            raise
        log.debug("stopped", exc_info=error)
        SystemdNotifier(os.environ).notify_failure(describe_failure(reason))
        _exit_if_statement_runs(1, str(reason))
        if not flush_logs():
            raise SystemExit(EXIT_LOG_BLOCKED) from None  # printing the reason would block forever
        raise reason from None


def read_settings_file(path: str) -> dict[str, Any]:
    """Return the settings in a configuration file. Raises InvalidSetting."""
    from dqlite_py.lib.config.settings_file import read_config_file  # imported lazily: YAML is slow

    return read_config_file(path)


async def serve(config: ServerConfig, reload: Callable[[], None]) -> int:
    """Run a server until SIGTERM or SIGINT, and return its exit code.

    This also changes process-wide state, such as signal handlers, the descriptor limit and the
    garbage collector's settings. Errors of ``serve_until_stopped`` propagate.
    """
    _free_import_state()
    gc.freeze()  # exclude the imported objects from garbage collection
    open_files.raise_descriptor_limit()
    memory.configure_malloc()
    sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
    process = ServerProcess(config, reload)
    process.install_signal_handlers()
    background = (
        process.notify_systemd_forever(),
        memory.trim_heap_periodically(),
        memory.collect_garbage_periodically(),
        _exit_despite_statements(process.stop, process.host.final_backup),
        TENANT_THROTTLE.monitor_loop_lag(
            config.limits.sql_min_cpu_percent / 100, process.revision_and_range_request_count
        ),
    )
    tasks = [asyncio.ensure_future(one) for one in background]
    for task in tasks:
        task.add_done_callback(log_task_failure)
    try:
        with run_watchdog(config.limits.sql_memory_bytes, owns_process=True):
            return await serve_until_stopped(process.stop, config, process.host)
    finally:
        for task in tasks:
            task.cancel()


async def _exit_despite_statements(stop: asyncio.Event, final_backup: FinalBackup) -> None:
    """Force the process to exit if a running SQL statement blocks the server's shutdown.

    The statement gets a short grace period after the event ``stop`` is set. SQLite cannot interrupt
    every statement. Exiting loses no data, because every acknowledged write is in the Raft log.
    """
    await stop.wait()
    await asyncio.sleep(ARCHIVE_FLUSH_DEADLINE_S + STATEMENT_EXIT_GRACE_S)
    await final_backup.wait()
    _exit_if_statement_runs(1 if final_backup.failure else 0, str(final_backup.failure or ""))


def _exit_if_statement_runs(code: int, reason: str = "") -> None:
    """Exit at once if an SQL statement is still running, because Python would wait for its thread."""
    if is_any_statement_running():
        fields = {"reason": reason} if reason else {}
        log.warning("exiting without waiting for an SQL statement that cannot be interrupted", extra=fields)
        flush_logs()
        os._exit(code)


def _free_import_state() -> None:
    """Free memory that is unused after imports: function annotations and import caches."""
    for tracked in gc.get_objects():
        if type(tracked) is FunctionType:
            del tracked.__annotations__
    sys.path_importer_cache.clear()  # a later import rebuilds it


def reload_settings(given: Mapping[str, Any], path: str | None, before: Mapping[str, Any]) -> None:
    """Handle SIGHUP: reopen the log files, and log which changed settings need a restart.

    ``given`` holds the command line's flags, ``path`` is the settings file, if any, and ``before``
    is the content of that file when the server started.
    """
    reopen_logs()
    try:
        now = read_settings_file(path) if path else {}
        require_valid_backup_settings(load(given, os.environ, now))
    except InvalidSetting as error:
        wrong = {"setting": error.setting, "reason": error.reason}
        log.error("invalid configuration; the server keeps running, but would fail to restart", extra=wrong)
        return
    changed = [name for name in sorted({*before, *now}) if before.get(name) != now.get(name)]
    log.info(
        "reloaded: log files were reopened. Certificates reload automatically; other changes require a restart",
        extra={"changed_since_start": ",".join(changed) or "nothing"},
    )


def _tune_gc_after_start() -> None:
    """Reduce the cost of Python's garbage collection once the server has started.

    Exclude the objects created so far from collections (``gc.freeze``), and make collections less
    frequent.
    """
    gc.collect()
    gc.freeze()
    memory.trim_heap()
    # With 10,000 watch streams a full collection takes 100 ms, and opening them would trigger a
    # dozen. Under load, thousands of request objects are alive at once, and reference counting
    # frees them all without the collector.
    _, middle, _ = gc.get_threshold()
    gc.set_threshold(GC_YOUNG_THRESHOLD, middle, GC_OLD_THRESHOLD)


def find_stop_reason(error: BaseException) -> DqliteError | None:
    """Return the operational error that stopped the server, or None if the cause was a bug.

    Operational errors are StartRefused (the server cannot start) and Fatal (such as a disk
    failure). If ``error`` is an exception group, its members are searched. InvariantBroken counts
    as a bug, so that its traceback is printed.
    """
    if isinstance(error, BaseExceptionGroup):
        reasons = [find_stop_reason(inner) for inner in error.exceptions]
        return next((one for one in reasons if one is not None), None)
    if isinstance(error, InvariantBroken) or not isinstance(error, Fatal | StartRefused):
        return None
    return error


# --- signals, and notifications to systemd --------------------------------------------------------

NOTIFY_INTERVAL_S = 5.0  # or half of systemd's watchdog timeout, if that is less
# Each notification extends the start timeout by this much. Joining, replaying the log and waiting
# for a quorum may take any time, but a hung server stops notifying.
START_TIMEOUT_EXTENSION_US = 60_000_000
STOP_TIMEOUT_EXTENSION_US = 120_000_000  # while the final backup advances; it outlasts a request across an outage


class ServerProcess:
    """Connects a server to signals and systemd. SIGTERM sets ``stop``; SIGHUP calls ``reload``."""

    def __init__(self, config: ServerConfig, reload: Callable[[], None]) -> None:
        self.stop = asyncio.Event()
        self.host = HostProgram(self._on_opened, self._on_ready)
        self._config = config
        self._manager = SystemdNotifier(os.environ)
        self._reload = reload
        self._server: Server | None = None
        self._is_ready = False
        self._had_terminal = os.isatty(0)

    def install_signal_handlers(self) -> None:
        """Handle SIGTERM, SIGINT and SIGHUP on the running event loop, and ignore SIGUSR1/2."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_stop_signal, number)
        loop.add_signal_handler(signal.SIGHUP, self._on_reload_signal)
        for number in (signal.SIGUSR1, signal.SIGUSR2):  # etcd behaviour
            signal.signal(number, signal.SIG_IGN)

    async def notify_systemd_forever(self) -> None:
        """Send the server's state and watchdog pings to systemd periodically, until cancelled.

        This runs on the server's event loop, so systemd's watchdog fires if the loop hangs. Each
        message has the full state, so a lost message does no harm.
        """
        while self._manager.is_enabled:
            await asyncio.sleep(min(self._manager.watchdog_timeout_s / 2, NOTIFY_INTERVAL_S))
            self._notify_systemd()

    def _notify_systemd(self) -> None:
        state: dict[str, object] = {"STATUS": self._status(), "WATCHDOG": 1}
        if self.stop.is_set():
            state["STOPPING"] = 1
            if self.host.final_backup.take_progress():
                state["EXTEND_TIMEOUT_USEC"] = STOP_TIMEOUT_EXTENSION_US
        elif self._is_ready:
            state["READY"] = 1
        else:
            state["EXTEND_TIMEOUT_USEC"] = START_TIMEOUT_EXTENSION_US
        self._manager.notify(**state)

    def _status(self) -> str:
        if self.stop.is_set():
            return "stopping"
        if self._server is None:
            if DataDir.has_identity(OsDisk(), self._config.member.data_dir):
                return "replaying the log"
            return "creating or joining a cluster"
        replica = self._server.replica
        member = f"member {replica.member_id:x}"
        if replica.is_read_replica:
            return f"{member} is serving as a read replica{'' if replica.leader_id else ', without a leader'}"
        if replica.is_learner:
            return f"{member} is catching up as a learner"
        if not replica.leader_id:
            return f"{member} is waiting for a leader"
        role = "leader" if replica.is_leader else "follower"
        return f"{member} is serving as {role}, {len(replica.members())} members"

    def revision_and_range_request_count(self) -> tuple[int, int] | None:
        """Return the current revision of the etcd keys, and this server's count of range requests.

        The server limits the CPU time of SQL statements while etcd clients are active. It detects
        that activity by comparing successive results of this method. Return None if the server has
        not opened its data yet.
        """
        if self._server is None:
            return None
        keys = self._server.services.kv_service
        return keys.revision, keys.range_requests

    def _on_opened(self, server: Server) -> None:
        self._server = server
        _tune_gc_after_start()

    def _on_ready(self) -> None:
        self._is_ready = True
        self._notify_systemd()

    def _on_stop_signal(self, number: int) -> None:
        if self.stop.is_set():
            name = signal.Signals(number).name
            log.warning("received a second signal; exiting immediately", extra={"signal": name})
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        log.info("received signal; shutting down", extra={"signal": signal.Signals(number).name})
        self.stop.set()
        self._notify_systemd()

    def _on_reload_signal(self) -> None:
        if self._had_terminal and not os.isatty(0):
            self._on_stop_signal(signal.SIGHUP)  # the terminal was closed
            return
        if self._is_ready:
            self._manager.notify(RELOADING=1, MONOTONIC_USEC=time.monotonic_ns() // 1000)
        self._reload()
        self._notify_systemd()
