"""The steps of which a plan consists. Each can be printed, and can be repeated after an interruption."""

from __future__ import annotations

import ctypes
import os
import shlex
import shutil
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from stat import S_IMODE
from typing import Any, Final

from dqlite_py.admin.installer.deletion import delete as delete  # the recovery commands use it too
from dqlite_py.admin.installer.layout import FALLBACK_COMMAND_DIRECTORY, PRODUCT, SCRIPT_PREFIX, UMASK
from dqlite_py.admin.installer.report import current_report
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.system.disk import atomic_write

POLICY_PROGRAM: Final = "/usr/sbin/policy-rc.d"  # Debian's way to forbid packages to start or stop services
PROGRESS_INTERVAL_S = 8.0
_POLICY_ACTIONS: Final = {"start": "start", "stop": "stop", "restart": "restart", "try-restart": "restart"}
_ALLOWING_CODES: Final = (0, 1, 100, 104, 105)  # allowed, or the policy does not know the action or the unit


@dataclass(frozen=True, slots=True)
class Step:
    """One change or check. Creating a step reads and changes nothing."""

    description: str
    apply: Callable[[], object]
    details: Callable[[], str] = str  # a dry run prints them below the description
    is_needed: Callable[[], bool | str] = lambda: True  # it may read the machine, and return the reason as text
    is_change: bool = True  # False for a check, and for housekeeping that does not affect the service
    files: Sequence[Path] = ()  # those that it writes
    unit: str = ""  # the one that it starts or restarts


def carry_out(plan: Iterable[Step], *, is_dry_run: bool) -> None:
    """Apply the needed steps in order and durably, or only print them. Raises StartRefused at the first failure."""
    os.umask(UMASK)
    report, has_applied = current_report(), False
    for step in plan:
        if not (need := _need(step)):
            continue
        reason = f", because {need}" if isinstance(need, str) else ""
        if is_dry_run:
            details = step.details()
            say(f"+ {step.description}{reason}\n{textwrap.indent(details, '    ', lambda _: True)}".removesuffix("\n"))
            report.planned_files |= dict.fromkeys(map(str, step.files), details or step.description)
        else:
            _apply(step)
            has_applied = True
        if step.is_change:
            report.changes.append(f"{step.description}{reason}")
        if step.unit:
            report.restarts.append(step.unit)
    if has_applied:
        with showing_progress("write the changes to the disk"):
            make_durable()


@contextmanager
def showing_progress(action: str) -> Iterator[None]:
    """Print a line at intervals for as long as the block runs. ``action`` is an imperative, as for a step."""
    done, start_s = threading.Event(), time.monotonic()

    def report() -> None:
        with suppress(OSError):  # the block's own output reports a closed terminal
            while not done.wait(PROGRESS_INTERVAL_S):
                say(f"  Still working after {time.monotonic() - start_s:.0f} s: {textwrap.shorten(action, 160)}")

    (thread := threading.Thread(target=report, daemon=True)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def make_durable(*further_paths: Path) -> None:
    """Write out the file systems with the programs, the units, k3s's default directory and ``further_paths``.

    pip, rpm, systemctl and k3s synchronize few files, and ``os.sync`` would also wait for an unreachable
    network volume of a pod. A failure is only a warning, because it may concern unrelated files.
    """
    k3s_directory = os.environ.get("INSTALL_K3S_BIN_DIR") or "/usr/local/bin"
    programs = (Path(sys.prefix), SCRIPT_PREFIX, FALLBACK_COMMAND_DIRECTORY, Path(k3s_directory))
    devices: set[int] = set()
    for path in (Path("/etc"), *programs, Path("/var/lib/rancher/k3s"), *further_paths):
        try:
            if os.access(path, os.R_OK) and (device := path.stat().st_dev) not in devices:
                devices.add(device)
                _sync_file_system(path)
        except OSError as error:
            warn(f"cannot synchronize the file system of {path}: {error.strerror}. Check its disk")


def _sync_file_system(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(descriptor)


def _need(step: Step) -> bool | str:
    """A step is needed if that is in doubt, as in a dry run without root. Applying it reports a real obstacle."""
    try:
        with showing_progress(f"find out whether to {step.description}"):
            return step.is_needed()
    except (OSError, ImportError, DqliteError):
        return True


def _apply(step: Step) -> None:
    try:
        with showing_progress(step.description):
            step.apply()
    except OSError as error:
        action = step.description.partition("\n")[0]
        place = f" ({error.filename})" if error.filename and str(error.filename) not in action else ""
        raise StartRefused(
            reason=f"failed to {action}: {error.strerror or error}{place}. Fix the cause and repeat the command"
        ) from error


def say(text: str) -> None:
    """Print a line at once, so that it precedes the output of child processes."""
    print(text, flush=True)


def warn(text: str) -> None:
    """Print a warning on standard error."""
    current_report().warnings.append(text)
    print(f"warning: {text}", file=sys.stderr, flush=True)


def is_skipped_by_policy(verb: str, unit: str) -> bool:
    """Return whether dpkg runs this program and its policy forbids ``systemctl VERB UNIT``. If so, report that."""
    is_under_dpkg = os.environ.get("DPKG_MAINTSCRIPT_PACKAGE") == PRODUCT
    if not (is_under_dpkg and verb in _POLICY_ACTIONS and os.access(POLICY_PROGRAM, os.X_OK)):
        return False
    words = ["env", POLICY_PROGRAM, unit, _POLICY_ACTIONS[verb]]  # env also runs a script without a #! line
    code = subprocess.run(words, stdin=subprocess.DEVNULL, check=False).returncode  # noqa: S603
    if is_skipped := code not in _ALLOWING_CODES:
        say(f"{POLICY_PROGRAM} does not allow `systemctl {verb} {unit}`. Run it yourself, on one machine at a time.")
    return is_skipped


def execute(
    words: Sequence[str],
    failure: str = "",
    environment: Mapping[str, str] | None = None,
    timeout_s: float | None = None,
) -> None:
    """Run a command that shares this process's output, unless it changes a unit against Debian's policy.

    Raises StartRefused with ``failure`` if it fails, and subprocess.TimeoutExpired.
    """
    if words[0] == "systemctl" and is_skipped_by_policy(words[1], words[-1]):
        return
    done = subprocess.run(words, env=environment, stdin=subprocess.DEVNULL, timeout=timeout_s, check=False)  # noqa: S603
    if code := done.returncode:
        raise StartRefused(reason=failure or f"`{shlex.join(words)}` failed with exit code {code}")


def capture(words: Sequence[str], on_warning: Callable[[str], object] = warn, **options: Any) -> str:
    """Run a command with ``options`` for ``subprocess.run``, and return its output.

    Raises StartRefused with its error message if it fails.
    """
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options)  # noqa: S603
    if done.returncode:
        message = done.stderr.strip().removeprefix("dqlite-py: ")
        raise StartRefused(reason=message or f"`{shlex.join(words)}` failed with exit code {done.returncode}")
    for line in done.stderr.splitlines():
        on_warning(line.removeprefix("warning: "))
    return str(done.stdout)


def run(*words: str, failure: str = "") -> Step:
    """Return the step that runs a command."""
    return Step(f"run {shlex.join(words)}", partial(execute, words, failure))


def optional(step: Step) -> Step:
    """Return a step whose failure causes only a warning."""

    def apply() -> None:
        try:
            step.apply()
        except (OSError, StartRefused) as error:
            warn(f"cannot {step.description}, which the service does not need: {getattr(error, 'reason', error)}")

    return replace(step, apply=apply, is_change=False)


def write_file(path: Path, text: str, mode: int = 0o644, owner: str = "") -> None:
    """Replace a file atomically and durably, and create its directory if necessary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = f"{path}.new"
    with atomic_write(str(path), temporary, mode) as file:
        if owner:
            shutil.chown(temporary, owner)
        file.write(os.fsencode(text))


def write(path: Path, content: str | Callable[[], str], mode: int = 0o644) -> Step:
    """Return the step that writes a file. Pass a function if the content depends on the machine."""

    def render() -> str:
        return content if isinstance(content, str) else content()

    def differs() -> bool:
        return path.read_bytes() != os.fsencode(render()) or S_IMODE(path.stat().st_mode) != mode

    return Step(f"write {path}", lambda: write_file(path, render(), mode), render, differs, files=[path])


def remove(*paths: Path) -> Step:
    """Return the step that deletes files and directories, as ``delete`` does."""

    def exists() -> bool:
        return any(os.path.lexists(path) or str(path) in current_report().planned_files for path in paths)

    return Step(f"remove {' '.join(map(str, paths))}", partial(delete, *paths), is_needed=exists)
