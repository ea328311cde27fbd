"""Keeps the supervisor's ``Claim`` up to date, without delaying its checks of the API server."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer.link_probes import find_neighbors, own_macs
from dqlite_py.admin.installer.ownership import Claim, Verdict
from dqlite_py.lib.system.interfaces import NetworkChanges, read_network

_PROBE_INTERVAL_S: Final = 5.0
# A child process does the rare check, because its modules would double the supervisor's memory.
_CHECK_MODULE: Final = "dqlite_py.cli.installer.holder_check"


class HolderWatch:
    """Probes the address regularly, and has each new holder identified."""

    def __init__(self, address: str, interface: str, api_url: str, k3s_server_directory: Path) -> None:
        self.claim = Claim(address)
        self._address = address
        self._interface = interface
        self._command = [sys.executable, "-I", "-m", _CHECK_MODULE, address, interface, api_url]
        self._command.append(str(k3s_server_directory))
        self._check: subprocess.Popen[str] | None = None
        self._changes = NetworkChanges()
        self._is_holder = False
        self._macs: frozenset[str] = frozenset()
        self._probe_s = 0.0
        self._probe_error = ""

    def update(self, *, is_k3s_running: bool) -> None:
        """Start a check if one is due, or take its result. Never blocks."""
        if not is_k3s_running:
            self._end_check()
            self.claim.note_stopped_k3s()
        elif self._check is None:
            if self.claim.needs_check(time.monotonic()):
                self._check = subprocess.Popen(self._command, stdout=subprocess.PIPE, text=True)  # noqa: S603
        elif self._check.poll() is not None:
            # A failed check has logged its error, and must not leave the cluster without its address.
            verdict, *macs = self._check.communicate()[0].split() or (Verdict.UNVERIFIED.value, *self._macs)
            self._check = None
            self.claim.note_verdict(Verdict(verdict), frozenset(macs), time.monotonic(), is_holder=self._holds())

    def pause(self, duration_s: float) -> None:
        """Sleep, and probe the address meanwhile if that is due."""
        if time.monotonic() < self._probe_s:
            time.sleep(duration_s)
            return
        self._probe_s = time.monotonic() + _PROBE_INTERVAL_S
        try:
            macs, is_holder = find_neighbors(self._address, self._interface, duration_s), self._holds()
            self._macs = macs - own_macs() if macs and is_holder else macs
        except OSError as error:
            if str(error) != self._probe_error:
                print(f"cannot probe {self._address} on {self._interface}: {error}", flush=True)
            self._probe_error = str(error)
        else:
            self.claim.note_probe(self._macs, time.monotonic(), is_holder=is_holder)

    def close(self) -> None:
        """End a running check."""
        self._end_check()
        self._changes.close()

    def _holds(self) -> bool:
        if self._changes.may_have_changed():
            self._is_holder = read_network().interface_with(self._address) is not None
        return self._is_holder

    def _end_check(self) -> None:
        if self._check is not None:
            self._check.kill()
            self._check.communicate()
            self._check = None
