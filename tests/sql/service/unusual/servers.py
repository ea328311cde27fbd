"""A cluster of two servers and one embedded member, each in a process with a memory cap."""

from __future__ import annotations

import json
import os
import sys
import threading
from contextlib import ExitStack, closing, suppress
from itertools import count

from dqlite_py.pb import sql_pb2
from harness import memory
from harness.cgroups import MemoryCgroup, NoCgroup
from harness.ledger import ResourceLedger
from harness.processes import Cluster
from harness.products import TOKEN, Dqlite, Options
from tests.sql.service.unusual.programs import Fault
from tests.sql.session.interleaving.interfaces import WORKER, Worker

CAP_BYTES = 512_000_000
TIMEOUT_S = 60
MEMORY_POLL_S = 0.05
LOG_TAIL_LINES = 25
EMBEDDED_READY = "the embedded member is ready"
FLAGS = {
    "heartbeat-interval": 50,
    "election-timeout": 5000,
    "sql-memory-limit": CAP_BYTES // 8,  # the default under a cgroup
    "sql-statement-timeout": "500ms",
    "sql-query-timeout": "500ms",
    "sql-idle-timeout": "300ms",
}


class Servers:
    """Without cgroups, which ``why_no_cgroups`` explains, a thread kills each member that has exceeded the cap."""

    def __init__(self, directory):
        self.directory, self.why_no_cgroups, self.peak_bytes = directory, "", 0
        self._stack, self._numbers, self._cgroups = ExitStack(), count(1), {}
        self._oom_kills, self._over_cap, self._log_offsets = {}, set(), {}

    def __enter__(self):
        with self._stack:
            self._shell = self._stack.enter_context(closing(Worker(WORKER)))
            self._create_cgroups(self._stack.enter_context(closing(ResourceLedger.claim())))
            self._create_cluster()
            self._stack.callback(lambda: self.cluster.close())
            stopped = threading.Event()
            watcher = threading.Thread(target=self._watch_memory, args=(stopped,))
            watcher.start()
            self._stack.callback(watcher.join)
            self._stack.callback(stopped.set)
            self.cluster.start()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def _create_cgroups(self, ledger):
        try:
            names = ("n1", "n2", "n3")
            self._cgroups = {name: MemoryCgroup(f"unusual-{os.getpid()}-{name}", CAP_BYTES, ledger) for name in names}
        except NoCgroup as reason:
            self.why_no_cgroups = str(reason)

    def _create_cluster(self):
        options = Options(extra=tuple(f"--{name}={value}" for name, value in FLAGS.items()))
        self.cluster = Cluster(Dqlite(), options=options, directory=self.directory / f"cluster-{next(self._numbers)}")
        first, _, self.embedded = self.cluster.members
        own = self.embedded.address
        arguments = {"name": own.name, "listen_client_urls": own.client_url, "listen_peer_urls": own.peer_url}
        arguments |= {"server": first.address.client_url, "token": TOKEN, "flags": FLAGS}
        settings = json.dumps([str(own.data_dir), own.metrics_port, arguments])
        self.embedded.command = [sys.executable, "-m", "tests.sql.service.unusual.embedded_member", settings]
        self.embedded.ready_text = EMBEDDED_READY.encode()
        for member in self.cluster.members:
            member.may_fork = False
            member.launcher = self._cgroups[member.name].launcher if self._cgroups else ()

    def _watch_memory(self, stopped):
        while not stopped.wait(MEMORY_POLL_S):
            self._measure_memory()

    def _measure_memory(self):
        for member in self.cluster.running():
            with suppress(FileNotFoundError, ProcessLookupError, StopIteration):  # the process has just ended
                peak_bytes = memory.peak_bytes(member.pid)
                self.peak_bytes = max(self.peak_bytes, peak_bytes)
                if peak_bytes > CAP_BYTES and not self._cgroups:
                    self._over_cap.add(member.name)
                    member.kill()

    def run_command(self, member, *arguments, text=""):
        """Run ``dqlite-py`` on an input, and discard its output. Return its error or "". Raises Fault if it crashes."""
        if not (self.directory / "stdout").is_symlink():
            (self.directory / "stdout").symlink_to(os.devnull)
        (self.directory / "stdin").write_text(text, encoding="utf-8")
        code = self._shell.call("shell", [*arguments, "--endpoints", self.endpoint(member)], str(self.directory))
        errors = (self.directory / "stderr").read_text(encoding="utf-8")
        if code not in (0, 1):
            raise Fault("shell", errors.strip().rpartition("\n")[2], f"exit code {code}\n{errors[-3000:]}")
        return (errors or "exit code 1") if code else ""

    def endpoint(self, member):
        return self.cluster.endpoints[member % 3]

    def url(self, database, first=0):
        return f"dqlite://{','.join(self.endpoint(first + offset) for offset in range(3))}/{database}"

    def call(self, request):
        return self.cluster.wait_leader(timeout_s=TIMEOUT_S).client.call(request, TIMEOUT_S)

    def create(self, database):
        self.call(sql_pb2.CreateDatabaseRequest(name=database, if_absent=True))

    def drop(self, database):
        self.call(sql_pb2.DropDatabaseRequest(name=database, if_exists=True))

    def check(self):
        """Raise Fault if a member has exited, has exceeded the cap, or has logged an exception since the last call."""
        self._measure_memory()
        logs = {member: self._new_log(member) for member in self.cluster.members}
        for member, log in logs.items():
            if not member.running:
                lines = member.log().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:]
                details = "\n".join([f"{member.name} exited with code {member.exit_code}", *lines])
                if member.name in self._over_cap or self._count_oom_kills(member) > self._oom_kills.get(member.name, 0):
                    raise Fault("memory", "a member exceeded the cap", details)
                raise Fault("exit", _last_exception(log) or f"code {member.exit_code}", details)
        for member, log in logs.items():
            if "Traceback (most recent call last)" in log:
                raise Fault("exception", _last_exception(log), f"{member.name} logged:\n{log[-3000:]}")

    def _count_oom_kills(self, member):
        return self._cgroups[member.name].oom_kills() if self._cgroups else 0

    def _new_log(self, member):
        with member.log_path.open("rb") as file:
            file.seek(self._log_offsets.get(member.log_path, 0))
            log = file.read()
            self._log_offsets[member.log_path] = file.tell()
        return log.decode(errors="replace")

    def restart_exited(self):
        """Start the members that have exited. Raises WaitTimeout if the cluster does not recover."""
        exited = [member for member in self.cluster.members if not member.running]
        self._oom_kills = {member.name: self._count_oom_kills(member) for member in self.cluster.members}
        self._over_cap.clear()
        for member in exited:
            member.hang_up()
            member.start(wait=False)
        for member in exited:
            member.wait_ready()
        self.cluster.wait_leader(timeout_s=TIMEOUT_S)

    def replace_cluster(self):
        """Discard the cluster with its data, and start a new one."""
        self.cluster.close()
        self._create_cluster()
        self.restart_exited()
        self.cluster.wait_voters()


def _last_exception(log):
    """Return the line that ends the last traceback of a log, or ""."""
    _, found, rest = log.rpartition("Traceback (most recent call last)")
    return next((line for line in rest.splitlines()[1:] if not line.startswith(" ")), "") if found else ""
