"""The installed systemd unit: its command line, its environment and user, and its state."""

from __future__ import annotations

import grp
import os
import pwd
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from glob import glob
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer.unit_syntax import SPECIFIER, expand_variables, split_words, unquoted, written_command
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.inheritance import s3_variables
from dqlite_py.lib.go_flags import WrongFlag, as_options, commands_flags
from dqlite_py.lib.text_files import read_text

_PROPERTIES: Final = "Environment,EnvironmentFiles,FragmentPath,Group,SupplementaryGroups,User,WorkingDirectory"
_RUNNING: Final = ("active", "activating", "reloading")  # without a quorum it stays "activating"
_QUOTED: Final = r"""'[^']*'|"(?:\\.|[^"\\])*\""""
_ASSIGNMENT: Final = re.compile(
    rf"^[ \t]*(\w+)[ \t]*=[ \t]*((?:(?:{_QUOTED})[ \t]*)*)((?:\\.|[^\n\\])*)", re.MULTILINE | re.DOTALL
)


@dataclass(frozen=True, slots=True)
class SystemdUnit:
    """The command line, environment and user of the installed unit, with drop-ins applied."""

    name: str
    path: Path  # the main unit file
    program: Sequence[str]  # the command line up to and including "server"
    flags: Sequence[str]  # each as --name=value
    environment: Mapping[str, str]
    working_directory: str
    user: pwd.struct_passwd
    groups: Sequence[int]  # the primary group first

    def setpriv_prefix(self, *, reads_any_file: bool) -> list[str]:
        """Return the command prefix that runs a program as the service's user."""
        if self.user.pw_uid == 0:
            return []
        ids = [f"--reuid={self.user.pw_uid}", f"--regid={self.groups[0]}"]
        words = ["setpriv", *ids, f"--groups={','.join(map(str, self.groups))}", "--no-new-privs"]
        if reads_any_file:
            words += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
        return words


def systemctl(*words: str) -> str:
    """Run systemctl and return its output; raise StartRefused with its message if it fails."""
    try:
        done = subprocess.run(["systemctl", *words], capture_output=True, check=False)  # noqa: S603, S607
    except FileNotFoundError:
        raise StartRefused(
            reason="this machine has no systemd; stop the server, and run it once with its usual "
            "flags and --cluster-reset (docs/disaster-recovery.md)"
        ) from None
    if done.returncode:
        raise StartRefused(reason=f"`systemctl {' '.join(words)}` failed: {os.fsdecode(done.stderr).strip()}")
    return os.fsdecode(done.stdout)


def is_service_running(name: str) -> bool:
    """Return whether systemd is running a unit or is trying to start it."""
    state = systemctl("show", "--property=ActiveState", "--value", name).strip()
    # A unit whose start waits for another unit is inactive, but has a job.
    return state in _RUNNING or bool({"start", "restart"} & {*systemctl("list-jobs", "--no-legend", name).split()})


def find_unit_file(name: str) -> Path | None:
    """Return the main file of a unit; None if systemd does not know the unit, or does not run."""
    try:
        path = systemctl("show", "--property=FragmentPath", "--value", name).strip()
    except StartRefused:
        return None
    return Path(path) if os.path.exists(path) else None  # k3s's uninstaller deletes its unit after the reload


def _show(name: str) -> list[tuple[str, str]]:
    return [line.partition("=")[::2] for line in systemctl("show", f"--property={_PROPERTIES}", name).splitlines()]


def read_command(name: str, defaults: Mapping[str, str] | None = None) -> tuple[list[str], dict[str, str]]:
    """Return the command line of any unit, and its variables on top of ``defaults``. Raises StartRefused."""
    pairs = _show(name)
    environment = dict(defaults or {})
    assignments = split_words(dict(pairs).get("Environment", ""))
    environment |= dict(unquoted(word, also_escaped="$`").partition("=")[::2] for word in assignments)
    for pattern in (value.rpartition(" (ignore_errors=")[0] for key, value in pairs if key == "EnvironmentFiles"):
        for path in sorted(filter(os.path.isfile, glob(pattern))):
            environment |= parse_environment(read_text(Path(path)))
    prefix, written = written_command(systemctl("cat", name).replace("\r\n", "\n"))
    if not (words := _loaded_command(name, written)):
        raise StartRefused(reason=f"{name} is masked or has no ExecStart=")
    return words if ":" in prefix else expand_variables(words, environment), environment


def _loaded_command(name: str, written: list[str]) -> list[str]:
    """Return the arguments that systemd has loaded, unless its next reload will replace them with ``written``.

    systemctl joins the arguments with spaces, so ``written`` must show where each one ends. busctl
    would keep them apart, but it needs a D-Bus daemon, which small systems lack.
    """
    shown = systemctl("show", "--property=ExecStart", "--value", name)
    commands: list[tuple[str, str]] = re.findall(r"(?s)\{ path=(.*?) ; argv\[\]=(.*?) ; ignore_errors=", shown)
    program, joined = commands[-1] if commands else ("", "")
    pattern = " ".join(f"({'.*?'.join(map(re.escape, word.split(SPECIFIER)))})" for word in written)
    if written and (match := re.fullmatch(pattern, joined)):
        return [program, *match.groups()[1:]]
    if systemctl("show", "--property=NeedDaemonReload", "--value", name).strip() != "yes":
        return [program, *joined.split()[1:]] if program else []
    if any(SPECIFIER in word for word in written):
        raise StartRefused(reason=f"{name} has changed on disk; run `systemctl daemon-reload`, and repeat the command")
    return written


def default_environment(user: pwd.struct_passwd) -> dict[str, str]:
    """Return the variables that systemd gives every unit of a user. They include a proxy in DefaultEnvironment=."""
    shared: list[str] = []
    with suppress(StartRefused):  # systemd does not run
        shared = systemctl("show-environment").splitlines()
    pairs = (line.partition("=")[::2] for line in shared)
    variables = s3_variables({name: value.removeprefix("$").strip("'") for name, value in pairs})
    path = os.environ.get("PATH", os.defpath)
    return variables | {"PATH": path, "HOME": user.pw_dir, "USER": user.pw_name, "LANG": "C.UTF-8"}


def read_unit(name: str) -> SystemdUnit:
    """Return the installed unit; raise StartRefused if there is none, or it runs no server."""
    shown = dict(_show(name))
    if not shown.get("FragmentPath"):
        raise StartRefused(
            reason=f"{name} is not installed. To start a new machine from a backup, run "
            "`dqlite-py service install --cluster-init --restore PATH`"
        )
    user = pwd.getpwuid(_id_of(name, shown["User"] or "0", is_group=False))
    words, environment = read_command(name, default_environment(user))
    program, flags = _split(name, words)
    primary = _id_of(name, shown["Group"], is_group=True) if shown["Group"] else user.pw_gid
    groups = [primary, *os.getgrouplist(user.pw_name, primary)]
    groups += [_id_of(name, group, is_group=True) for group in shown["SupplementaryGroups"].split()]
    directory = shown["WorkingDirectory"].lstrip("!-").replace("~", user.pw_dir) or "/"
    return SystemdUnit(name, Path(shown["FragmentPath"]), program, flags, environment, directory, user, groups)


def _id_of(unit: str, name: str, *, is_group: bool) -> int:
    if name.isdecimal():
        return int(name)
    try:
        return grp.getgrnam(name).gr_gid if is_group else pwd.getpwnam(name).pw_uid
    except KeyError:
        raise StartRefused(
            reason=f"{unit} runs as the {'group' if is_group else 'user'} {name}, which does not exist"
        ) from None


def _split(name: str, words: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Split the systemd unit's command line into the command and the server's flags.

    The command ends with the word ``server``. The flags are normalized to ``--name=value``. Raises
    StartRefused if the command line does not start a server, or is invalid.
    """
    if "server" not in words:
        raise StartRefused(reason=f"ExecStart= of {name} does not run `dqlite-py server`")
    first_flag = words.index("server") + 1
    try:
        return words[:first_flag], as_options(words[first_flag:], commands_flags())
    except WrongFlag as error:
        raise StartRefused(reason=f"ExecStart= of {name} is invalid: {error}") from None


def parse_exec_start(unit_text: str, environment: Mapping[str, str]) -> list[str]:
    """Return the command line in one unit file, without asking systemd. Arguments with a specifier are omitted."""
    return expand_variables((word for word in written_command(unit_text)[1] if SPECIFIER not in word), environment)


def parse_environment(text: str) -> dict[str, str]:
    """Return the variables of an EnvironmentFile=, by the quoting rules of systemd.exec(5)."""

    def unescaped(part: str, special: str) -> str:
        return re.sub(rf"\\\n|\\({special})", lambda match: match[1] or "", part)

    variables = {}
    for name, quoted, rest in _ASSIGNMENT.findall(text):
        parts = [
            part[1:-1] if part[0] == "'" else unescaped(part[1:-1], r'["\\`$]')
            for part in re.findall(_QUOTED, quoted, re.DOTALL)
        ]
        variables[name] = "".join(parts) + unescaped(rest.rstrip(" \t\r"), ".")
    return variables
