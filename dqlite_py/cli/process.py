"""The process of ``dqlite-py server``: settings in, then a server until it is told to stop.

What reads a command line is not loaded here: it would stay as long as the server.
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

from dqlite_py.cli.logs import STDERR, are_logs_read, reopen_logs, set_up_logging
from dqlite_py.config import ENV_PREFIX, ETCD_ENV_PREFIX, ServerConfig, load, parsing
from dqlite_py.errors import DqliteError, Fatal, InvalidSetting, InvariantBroken, StartRefused
from dqlite_py.journal.datadir import DataDir
from dqlite_py.loop.throttle import THROTTLE
from dqlite_py.server.backup_checks import probe_destinations, require_valid_backup_settings
from dqlite_py.server.membership import let_witness_join, reset_cluster
from dqlite_py.server.server import FLUSH_LIMIT_S, Host, Server, run_until
from dqlite_py.sql.watchdog import is_any_statement_running, watching
from dqlite_py.system import memory, open_files
from dqlite_py.system.disk import OsDisk
from dqlite_py.system.event_loop import new_event_loop
from dqlite_py.system.notify import ServiceManager
from dqlite_py.system.ownership import as_owner_of
from dqlite_py.version import PRODUCT_VERSION, SERVER_VERSION

log = logging.getLogger(__name__)

EXIT_UNHEARD = 1  # as for every refusal
YOUNG_THRESHOLD = 10_000  # objects made and not yet freed, after which the collector looks at them
OLD_THRESHOLD = 10  # middle collections between two of all objects
# The event loop gives up the interpreter at each send and for each piece of work of a thread. It
# waits so long to have it back from a busy thread: Python's own 5 ms, several times a call, add up.
STATEMENT_GRACE_S = 0.3  # after the last changes are archived, and before a stop is cancelled
SWITCH_INTERVAL_S = 0.001


def run_server(
    config_file: str | None = None, check_config: str | None = None, **flags: Any
) -> int:
    """Read the settings, run the server, return its exit code.

    With ``check_config`` it only says whether the settings would do.
    """
    paths = [os.environ.get(prefix + "CONFIG_FILE") for prefix in (ENV_PREFIX, ETCD_ENV_PREFIX)]
    path = next((one for one in (config_file, *paths) if one), None)
    given = {name.replace("_", "-"): value for name, value in flags.items()}
    in_file = settings_in(path) if path else {}
    config = load(given, os.environ, in_file)
    require_valid_backup_settings(config)
    if check_config is not None and parsing.switch("check-config", check_config):
        from click import echo

        for notice in config.notices:
            echo(f"{notice.setting} has no effect: {notice.reason}", err=True)
        for fault in probe_destinations(config):
            echo(f"warning: {fault}", err=True)
        echo("The settings are in order.")
        return 0
    recovers = config.reset.ends or config.reset.serves or config.join.restore
    with as_owner_of(config.member.data_dir) if recovers else nullcontext():
        return _run(config, given, path, in_file)


def _run(
    config: ServerConfig, given: dict[str, Any], path: str | None, in_file: dict[str, Any]
) -> int:
    """Run the server, the witness or the reset; the other arguments are as for ``reload``."""
    set_up_logging(config.observing)
    log.info("dqlite-py", extra={"version": PRODUCT_VERSION, "serves_etcd": SERVER_VERSION})
    # A watchdog ends a server that has hung with SIGABRT: this says where it hung.
    faulthandler.enable(STDERR)
    for notice in config.notices:
        log.warning(
            "a setting has no effect", extra={"setting": notice.setting, "reason": notice.reason}
        )
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            if config.reset.ends:
                from click import echo

                for line in runner.run(reset_cluster(config, OsDisk())):
                    echo(line)
                return 0
            if not config.join.witness:
                return runner.run(serve(config, lambda: reload(given, path, in_file)))
            runner.run(let_witness_join(config, OsDisk()))
        from dqlite_py.cli import witness  # only here: a server needs nothing of it

        witness.become(given, in_file)
    except (DqliteError, ExceptionGroup) as error:
        reason = why_stopped(error)
        if reason is None:
            raise
        log.debug("stopped", exc_info=error)
        if not are_logs_read():
            raise SystemExit(EXIT_UNHEARD) from None  # to say why would take for ever
        raise reason from None


def settings_in(path: str) -> dict[str, Any]:
    """Return the settings of a file; raise InvalidSetting."""
    from dqlite_py.config.settings_file import read_config_file  # only here: YAML takes its time

    return read_config_file(path)


async def serve(config: ServerConfig, reload: Callable[[], None]) -> int:
    """Run a server that has this process to itself; SIGTERM and SIGINT end it.

    Returns and raises as ``run_until`` does.
    """
    _forget_what_imports_need()
    gc.freeze()  # what was imported: the collector never looks at it
    open_files.allow_more()
    memory.return_large_blocks()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    process = ServerProcess(config, ServiceManager(os.environ), reload, _spare_the_collector)
    process.heed_signals()
    chores = (
        process.report(),
        memory.keep_small(),
        _exit_despite_statements(process.stop),
        THROTTLE.regulate(config.limits.sql_min_cpu_percent / 100, process.etcd_activity),
    )
    beside = [asyncio.ensure_future(one) for one in chores]
    for task in beside:
        task.add_done_callback(_log_failure)
    try:
        with watching(config.limits.sql_memory_bytes, owns_process=True):
            return await run_until(process.stop, config, process.host)
    finally:
        for task in beside:
            task.cancel()


def _log_failure(task: asyncio.Future[None]) -> None:
    """Log the error of a background task, without which the server goes on."""
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("a background task of the server has failed", exc_info=error)


async def _exit_despite_statements(stop: asyncio.Event) -> None:
    """End the process if an SQL statement that SQLite cannot interrupt holds up its shutdown.

    This is as safe as a crash: everything that was acknowledged is in the log.
    """
    await stop.wait()
    await asyncio.sleep(FLUSH_LIMIT_S + STATEMENT_GRACE_S)
    if is_any_statement_running():
        log.warning("exiting without waiting for an SQL statement that cannot be interrupted")
        are_logs_read()
        os._exit(0)


def _forget_what_imports_need() -> None:
    """Let go of the types of functions, which no server looks at, and of what each folder has."""
    for one in gc.get_objects():
        if type(one) is FunctionType:
            del one.__annotations__
    sys.path_importer_cache.clear()  # the next import, if one comes, looks again


def reload(given: Mapping[str, Any], path: str | None, before: Mapping[str, Any]) -> None:
    """Do what can be done without a restart, and say what can not.

    Args:
        given: the flags of the command line.
        path: the settings file, if there is one.
        before: what it held when the server started.
    """
    reopen_logs()
    try:
        now = settings_in(path) if path else {}
        require_valid_backup_settings(load(given, os.environ, now))
    except InvalidSetting as error:
        wrong = {"setting": error.setting, "reason": error.reason}
        log.error("the settings would be refused at the next start", extra=wrong)
        return
    changed = [name for name in sorted({*before, *now}) if before.get(name) != now.get(name)]
    log.info(
        "reloaded: log files are open anew, certificates are read at each connection, "
        "all else takes effect at a restart",
        extra={"changed_since_start": ",".join(changed) or "nothing"},
    )


def _spare_the_collector(_server: Server) -> None:
    """What start-up has built stays; the collector need not look at it again."""
    gc.collect()
    gc.freeze()
    memory.return_free_pages()
    # To look at all objects takes a tenth of a second when clients watch with 10,000 streams, and
    # opening them would make the collector do it a dozen times.
    # A crowd's requests are some thousands, and all of them are about to be freed without it.
    _, middle, _ = gc.get_threshold()
    gc.set_threshold(YOUNG_THRESHOLD, middle, OLD_THRESHOLD)


def why_stopped(error: BaseException) -> DqliteError | None:
    """Return the refusal or fatal condition inside ``error``; None if it is a defect instead.

    A broken invariant keeps its traceback, so it counts as a defect.
    """
    if isinstance(error, BaseExceptionGroup):
        found = [why_stopped(inner) for inner in error.exceptions]
        return next((one for one in found if one is not None), None)
    if isinstance(error, InvariantBroken) or not isinstance(error, Fatal | StartRefused):
        return None
    return error


# --- the process towards its host: signals come in, and systemd hears how the server is -----------

REPORT_S = 5.0  # or half of what the watchdog allows, if that is less
# Granted anew with each report: joining, replaying and waiting for a quorum take as long as they
# take, while a server that has hung reports no more.
EXTENSION_US = 60_000_000


class ServerProcess:
    """Sets ``stop`` when the process is asked to end; ``reload`` is called for SIGHUP."""

    def __init__(
        self,
        config: ServerConfig,
        manager: ServiceManager,
        reload: Callable[[], None],
        opened: Callable[[Server], None],
    ) -> None:
        self.stop = asyncio.Event()
        self.host = Host(self._opened, self._serves)
        self._config = config
        self._manager = manager
        self._reload = reload
        self._tell_opened = opened
        self._server: Server | None = None
        self._is_ready = False
        self._had_terminal = os.isatty(0)

    def heed_signals(self) -> None:
        """Let the running event loop take the signals of this process."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._asked_to_stop, number)
        loop.add_signal_handler(signal.SIGHUP, self._asked_to_reload)
        for number in (signal.SIGUSR1, signal.SIGUSR2):  # etcd behaviour
            signal.signal(number, signal.SIG_IGN)

    async def report(self) -> None:
        """Tell the service manager how the server is, again and again until cancelled.

        It runs on the server's event loop, so that silence means that this has hung. All is said
        each time, so that nothing depends on a message that was lost.
        """
        while self._manager.listens:
            await asyncio.sleep(min(self._manager.watchdog_s / 2, REPORT_S))
            self._tell()

    def _tell(self) -> None:
        state: dict[str, object] = {"STATUS": self._status(), "WATCHDOG": 1}
        if self.stop.is_set():
            state["STOPPING"] = 1
        elif self._is_ready:
            state["READY"] = 1
        else:
            state["EXTEND_TIMEOUT_USEC"] = EXTENSION_US
        self._manager.tell(**state)

    def _status(self) -> str:
        if self.stop.is_set():
            return "stopping"
        if self._server is None:
            if DataDir.has_identity(OsDisk(), self._config.member.data_dir):
                return "replaying the log"
            return "founding or joining a cluster"
        replica = self._server.replica
        member = f"member {replica.member_id:x}"
        if replica.is_learner:
            return f"{member} catches up as a learner"
        if not replica.leader_id:
            return f"{member} waits for a leader"
        role = "leader" if replica.is_leader else "follower"
        return f"{member} serves as {role}, {len(replica.members())} members"

    def etcd_activity(self) -> tuple[int, int] | None:
        """Return a value that changes whenever keys are written, or read from this server."""
        if self._server is None:
            return None
        keys = self._server.services.keys
        return keys.revision, keys.range_requests

    def _opened(self, server: Server) -> None:
        self._server = server
        self._tell_opened(server)

    def _serves(self) -> None:
        self._is_ready = True
        self._tell()

    def _asked_to_stop(self, number: int) -> None:
        if self.stop.is_set():
            name = signal.Signals(number).name
            log.warning("asked to stop again: ending at once", extra={"signal": name})
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        log.info("asked to stop", extra={"signal": signal.Signals(number).name})
        self.stop.set()
        self._tell()

    def _asked_to_reload(self) -> None:
        if self._had_terminal and not os.isatty(0):
            self._asked_to_stop(signal.SIGHUP)  # it was closed, and its programs end with it
            return
        if self._is_ready:
            self._manager.tell(RELOADING=1, MONOTONIC_USEC=time.monotonic_ns() // 1000)
        self._reload()
        self._tell()
