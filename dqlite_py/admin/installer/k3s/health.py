"""The definition of a running k3s, for the installer, the recoveries, ``status`` and the playbooks.

k3s reports its readiness before its kubelet and its scheduler read their flags, and exits if they fail.
It therefore runs only when one invocation of its unit has outlasted their start.

The Ansible collection has a copy of this file for agents, so it imports only the standard library.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from pathlib import Path
from typing import Final, NamedTuple

SETTLE_S: Final = 10.0
# A component may wait for images or for a node. It may also be disabled or moved, so the wait has a limit.
_COMPONENT_WAIT_S: Final = 90.0
_KUBELET_PORT: Final = 10250
_SCHEDULER_PORT: Final = 10259
_KUBELET_MARK: Final = Path("/var/lib/rancher/k3s/agent/etc/crictl.yaml")
_TOLERATED_EXITS: Final = 2  # k3s also exits by itself, for example after a change of its address
_POLL_INTERVAL_S: Final = 0.5
_LOG_BYTES: Final = 1 << 20
_PROPERTIES: Final = ("ActiveState", "SubState", "NRestarts", "ActiveEnterTimestampMonotonic")
# They occur in this order if a command stops the unit. In a crash, the process exits before the unit's state changes.
_STOP_EVENTS: Final = tuple(f"{event}TimestampMonotonic" for event in ("ExecMainStart", "ActiveExit", "ExecMainExit"))
_CAUSE: Final = re.compile(r"level=fatal|Shutdown request received: |unknown flag|^panic: ")


class Observation(NamedTuple):
    """One observation of a unit."""

    state: str  # systemd's ActiveState, or "restarting" between an exit and the next start
    restarts: int  # the automatic ones since the last start by a command
    ready_s: float  # the time for which this invocation has been ready
    runs: bool

    @property
    def is_crashing(self) -> bool:
        """Whether k3s has exited, and has not run since."""
        has_exited = self.state == "restarting" or (self.restarts > 0 and self.state != "inactive")
        return self.state == "failed" or (has_exited and not self.runs)


def read_properties(unit: str, names: tuple[str, ...]) -> dict[str, str]:
    """Return properties of a unit; none if systemd does not run."""
    shown = _output("systemctl", "show", "-p", ",".join(names), unit)
    return dict(line.partition("=")[::2] for line in shown.splitlines())


def observe(unit: str) -> Observation:
    """Return the current state of ``k3s.service`` or ``k3s-agent.service``. This does not wait."""
    values = read_properties(unit, (*_PROPERTIES, *_STOP_EVENTS))
    state = "restarting" if "auto-restart" in values.get("SubState", "") else values.get("ActiveState", "inactive")
    started_us, left_us, exited_us = (int(values.get(name) or 0) for name in _STOP_EVENTS)
    if state == "failed" and started_us < left_us < exited_us:  # a stop ended with an error code or a timeout
        state = "inactive"
    ready_s = time.monotonic() - int(values["ActiveEnterTimestampMonotonic"]) / 1e6 if state == "active" else 0.0
    runs = ready_s >= _COMPONENT_WAIT_S or (ready_s >= SETTLE_S and _have_components_started(unit))
    return Observation(state, int(values.get("NRestarts") or 0), ready_s, runs)


def wait_until_running(unit: str, timeout_s: float = 900.0) -> str:
    """Wait for a unit that has been started. Return "" as soon as k3s runs, or else why it does not."""
    deadline_s, now = time.monotonic() + timeout_s, observe(unit)
    last_restart = now.restarts + _TOLERATED_EXITS
    while not now.runs:
        if now.restarts > last_restart or (now.restarts == last_restart and now.state == "restarting"):
            return f"{unit} keeps restarting{describe_exit(unit)}"
        if now.state in ("failed", "inactive") and not _output("systemctl", "list-jobs", "--no-legend", unit).strip():
            return f"{unit} has stopped{describe_exit(unit)}"
        if time.monotonic() > deadline_s:
            return f"{unit} does not run after {timeout_s:.0f} s{describe_exit(unit) if now.restarts else ''}"
        time.sleep(_POLL_INTERVAL_S)
        now = observe(unit)
    return ""


def describe_exit(unit: str) -> str:
    """Return the error with which k3s last exited, as a clause that follows a statement; "" if its log has none."""
    runs = re.split(r'(?m)^.*msg="Starting k3s (?:agent )?v.*$', _read_log(unit))
    lines = [line for run in runs[-2:] for line in run.splitlines() if line.strip()]
    causes = [line for line in lines if _CAUSE.search(line)]
    text = "".join(filter(str.isprintable, re.sub(r'^time=.*? msg="(.*)"$', r"\1", ["", *lines, *causes][-1])))
    return f" ({'its error is' if causes else 'its log ends with'}: {text[:500]})" if text else ""


def _have_components_started(unit: str) -> bool:
    """A component listens once it has accepted its flags. Without a kubelet, the scheduler may never start."""
    if not os.path.exists(_KUBELET_MARK):
        return True
    tables = "".join(path.read_text() for path in Path("/proc/net").glob("tcp*"))
    listening = {int(port, 16) for port in re.findall(r":([0-9A-F]{4}) 0+:0000 0A ", tables)}
    return _KUBELET_PORT in listening and ("agent" in unit or _SCHEDULER_PORT in listening)


def _read_log(unit: str) -> str:
    """Return the end of the unit's output, from the file that the unit names, or else from the journal."""
    target = ["", *re.findall(r"(?m)^StandardOutput=(.*)", _output("systemctl", "cat", unit))][-1]
    path = target.strip().partition(":")[2].replace("%n", unit).replace("%N", unit.rpartition(".")[0])
    if path:
        return _output("tail", "-c", str(_LOG_BYTES), path)
    return _output("journalctl", "--quiet", "--boot", "--lines=5000", "--output=cat", f"_SYSTEMD_UNIT={unit}")


def _output(*words: str) -> str:
    """Return the output of a command; "" if it is missing or fails, as without systemd or a journal."""
    try:
        return subprocess.run(words, capture_output=True, check=False).stdout.decode(errors="replace")  # noqa: S603
    except FileNotFoundError:
        return ""
