"""The text of the systemd units and shell scripts that the installer writes."""

from __future__ import annotations

import os
import pwd
import re
import shlex
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer.arguments import INSTANCE_VARIABLE
from dqlite_py.admin.installer.flags import LISTEN_FLAGS, Flags, name_of
from dqlite_py.admin.installer.installed import PROXY_CACHE_FILE
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, unit_drop_in
from dqlite_py.admin.installer.layout import ADDRESS_UNIT, PROXY_PORT, Layout, Program
from dqlite_py.admin.installer.paths import ServerPaths, resolved, server_inputs, server_paths
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.unit_syntax import find_commands, split_words, unquoted
from dqlite_py.cluster.ca_names import CERTIFICATES_PENDING_FILE
from dqlite_py.lib.config.data_directory import ADDRESS_FILE
from dqlite_py.lib.go_flags import commands_flags
from dqlite_py.lib.system.k3s_runs import RUNS_FILE
from dqlite_py.version import PRODUCT_VERSION

_NEXT_LINE: Final = " \\\n    "
_HOMES: Final = ("/home", "/root", "/run/user")
_TEMPORARY: Final = ("/tmp", "/var/tmp")  # noqa: S108
_SYSTEM: Final = ("/usr", "/boot", "/efi", "/etc")
_FIRST_UNPRIVILEGED_PORT: Final = 1024
_RESTRICTIONS: Final = """\
NoNewPrivileges=yes
PrivateDevices=yes
ProtectControlGroups=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes"""
# The OOM score is that of the kubelet. systemd ignores each of these settings where a container forbids it.
_PRIORITY: Final = """\
# Weights and memory protection count among siblings, and Kubernetes' pods are in a top-level slice.
Slice=-.slice
CPUWeight=1000
IOWeight=1000
OOMScoreAdjust=-999"""
_MEMBER_LIMITS: Final = f"WatchdogSec=30\n{_PRIORITY}\nMemoryLow=128M"
# An instance has no watchdog, because a busy machine may leave it without CPU time.
_INSTANCE_LIMITS: Final = """\
# systemd before version 252 ignores the value "idle", and keeps the weight 1.
CPUWeight=1
CPUWeight=idle
MemoryMax=512M
MemorySwapMax=0"""
# The file $1 has the number of consecutive short runs, and the uptime at which the last one began.
# It is absent during the delay, so `systemctl restart` ends the backoff.
_BACKOFF_SCRIPT: Final = (
    'trap "exit 0" TERM',
    'n=0; last=0; [ ! -s "$1" ] || read n last <"$1"; rm -f "$1"',
    "IFS=. read now rest </proc/uptime",
    "[ $((now - last)) -lt 120 ] || n=0",
    "delay=$((n < 3 ? 0 : n < 7 ? 1 << (n - 1) : 60))",
    '[ $delay = 0 ] || { echo "waiting $delay s after $n failures in a row"; sleep $delay || exit 0; }',
    'echo $((n + 1)) $((now + delay)) >"$1"',
)


def unit_word(word: object) -> str:
    """Return a value quoted for a unit file."""
    text = re.sub(r'[\\"]', r"\\\g<0>", str(word)).replace("%", "%%")
    return text if re.fullmatch(r"[A-Za-z0-9_.,:=@%+/-]*", text) else f'"{text}"'


def unit_argument(word: object) -> str:
    """Return an argument quoted for a unit's command line, in which systemd expands variables."""
    return unit_word(word).replace("$", "$$")


def _directives(name: str, values: Iterable[object]) -> list[str]:
    return [f"{name}={unit_word(value)}" for value in values]


def command_line(settings: Settings, program: Program) -> str:
    """Return the server's command line for a unit, with one flag per line."""
    return _NEXT_LINE.join([f"{unit_word(program.command)} server", *map(unit_argument, settings.command_line)])


def with_flags(unit_text: str, removed: Collection[str], new: Flags) -> str:
    """Return the server's unit without the flags whose names match ``removed``, and with the flags ``new``.

    A new flag takes the place of a remaining one with its name, or else comes first. All other flags
    and directives stay as they are written, because the operator may have edited them.
    """
    command = find_commands(unit_text)[-1]
    words = split_words(command[1])
    start = words.index("server") + 1
    replacements = {name_of(word): unit_argument(word) for word in new}
    kept: list[tuple[str, str]] = []
    rest = iter(words[start:])
    for word in rest:
        name, equals, _ = unquoted(word).lstrip("-").partition("=")
        text = word if equals or commands_flags().get(name, True) else f"{word} {next(rest, '')}"
        if name not in removed:
            kept.append((name, replacements.get(name, text)))
    first = [text for name, text in replacements.items() if name not in dict(kept)]
    lines = [" ".join(words[:start]), *first, *(text for _, text in kept)]
    return f"{unit_text[: command.start(1)]}{_NEXT_LINE.join(lines)}{unit_text[command.end(1) :]}"


def resume_command(layout: Layout, program: Program) -> str:
    """Return the command that must replace placeholder certificates before a start; "" if there are none."""
    if not os.path.exists(layout.settings_directory / CERTIFICATES_PENDING_FILE):
        return ""
    return f"{unit_word(program.python)} -I -m dqlite_py.cli.provision --resume {layout.settings_directory}"


def start_record_directive(unit: str, program: Program, inputs: Iterable[Path]) -> str:
    """Return the directive that records the files with which a unit starts. Its failure does not affect the unit."""
    arguments = " ".join(map(unit_argument, (unit, *inputs)))
    return f"ExecStartPre={unit_word(f'-+{program.python}')} -I -m dqlite_py.cli.installer.start_record {arguments}"


def k3s_record_command(layout: Layout, program: Program) -> str:
    """Return the command line for a unit that updates the record of k3s's runs."""
    return f"{unit_word(program.python)} -I -m dqlite_py.cli.installer.k3s_record {unit_argument(unit_drop_in(layout))}"


def _backoff(layout: Layout) -> str:
    """Return the directives that delay a start after repeated failures.

    RestartSteps= needs systemd 254, and it counts all automatic restarts, however far apart they are.
    """
    path = layout.failures_file
    script = "; \\\n    ".join(_BACKOFF_SCRIPT).replace("$", "$$")
    return f"""\
# After three failures in a row, wait up to 60 s before each start.
ExecStartPre=-+/bin/sh -c '{script}' backoff {path}
ExecStopPost=-+/bin/sh -c '[ "$$SERVICE_RESULT" != success ] || rm -f {path}'"""


def server_unit(settings: Settings, program: Program) -> str:
    """Return the unit of the server."""
    layout, paths = settings.layout, server_paths(settings)
    resume = resume_command(layout, program)
    waiting = f"\nExecStartPre=+{resume}\nTimeoutStartSec=infinity" if resume else ""
    sandbox = "\n".join([*_file_sandbox(paths, program, layout.name), *_capabilities(settings)])
    return f"""\
[Unit]
Description=Replicated SQLite that serves the etcd v3 API{f" (instance {layout.instance})" if layout.instance else ""}
Wants=network-online.target
After=network-online.target
RequiresMountsFor={unit_word(resolved(paths.data))}
StartLimitIntervalSec=0

[Service]
Type=notify
{_backoff(layout)}{waiting}
{start_record_directive(layout.unit, program, server_inputs(settings, program))}
ExecStart={command_line(settings, program)}
ExecReload=/bin/kill -HUP $MAINPID
EnvironmentFile=-{layout.environment_file}
WorkingDirectory={layout.state}
Restart=on-failure
RestartSec=2
LimitNOFILE=65536
{_INSTANCE_LIMITS if layout.instance else _MEMBER_LIMITS}

User={layout.name}
{sandbox}
{_restrictions()}

[Install]
WantedBy=multi-user.target
"""


def proxy_unit(settings: Settings, program: Program) -> str:
    """Return the unit of the proxy through which k3s reaches the members.

    The installers of all releases restart the proxy when this text changes, so it names the version.
    """
    layout, paths = settings.layout, server_paths(settings)
    arguments = (PROXY_PORT, settings.local_url, settings.data_directory, layout.state / PROXY_CACHE_FILE)
    own = ServerPaths(paths.state, paths.data, backups=(), outputs=(), inputs=())
    sandbox = "\n".join(_file_sandbox(own, program, layout.name))
    return f"""\
[Unit]
Description=Failover proxy from k3s to the members of dqlite-py {PRODUCT_VERSION}
StartLimitIntervalSec=0

[Service]
# k3s starts this unit first, so the member knows of a k3s that has not been ready since the boot.
ExecStartPre=-+/bin/sh -c '[ -e {RUNS_FILE} ] || exec "$$@"' record {k3s_record_command(layout, program)}
ExecStart={unit_word(program.python)} -I -m dqlite_py.cli.installer.proxy {" ".join(map(unit_argument, arguments))}
Environment={unit_word(f"DQLITE_PY_CERT_DIR={layout.settings_directory}")} MALLOC_ARENA_MAX=1
Restart=always
RestartSec=500ms
LimitNOFILE=65536
{_PRIORITY}
MemoryLow=32M

User={layout.name}
{sandbox}
CapabilityBoundingSet=
{_restrictions()}
"""


def address_units(settings: Settings) -> dict[str, str]:
    """Return the units that restart k3s when the member moves, by name. k3s detects its address only at its start."""
    description = "[Unit]\nDescription=Restart of k3s after a change of this machine's address\nStartLimitIntervalSec=0"
    file = str(settings.data_directory / ADDRESS_FILE).replace("%", "%%")
    restart = f"Type=oneshot\nExecStart=systemctl try-restart --no-block {K3S_UNIT}"
    return {
        f"{ADDRESS_UNIT}.service": f"{description}\nConditionPathExists={file}\n\n[Service]\n{restart}\n",
        f"{ADDRESS_UNIT}.path": f"{description}\n\n[Path]\nPathChanged={file}\n",
    }


def _is_below(paths: Iterable[Path], tops: Iterable[str]) -> bool:
    """Return whether one of ``paths``, or the target of its links, is below one of ``tops``."""
    roots = [form for top in tops for form in (Path(top), resolved(top))]
    return any(form.is_relative_to(root) for path in paths for form in (path, resolved(path)) for root in roots)


def _file_sandbox(paths: ServerPaths, program: Program, user: str) -> list[str]:
    if paths.state.is_symlink():  # systemd refuses a link as StateDirectory=
        lines = _directives("ReadWritePaths", [resolved(paths.state)])
    else:
        lines = [f"StateDirectory={paths.state.name}", "StateDirectoryMode=0700"]
    # ReadWritePaths= binds what is mounted at the start. For a backup disk that would block the
    # start while the disk hangs, and keep the old disk in use after it was swapped. File
    # permissions alone therefore protect the directories outside /usr, /boot and /etc.
    lines.append(f"ProtectSystem={'full' if paths.outside_state(paths.backups) else 'strict'}")
    written = [paths.state, paths.data, *paths.outputs, *paths.backups]
    used = [*written, *paths.inputs, program.prefix, Path(program.interpreter)]
    home = "no" if _is_below(written, _HOMES) else "read-only" if _is_below(used, _HOMES) else "yes"
    lines.append(f"ProtectHome={home}")
    lines += ["PrivateTmp=no", "ReadWritePaths=-/tmp -/var/tmp"] if _is_below(used, _TEMPORARY) else ["PrivateTmp=yes"]
    writable = paths.outside_state([paths.data, *paths.outputs])
    writable += [path for path in map(resolved, paths.backups) if any(map(path.is_relative_to, _SYSTEM))]
    lines += _directives("ReadWritePaths", (f"-{path}" for path in writable))
    # A reboot may empty these two, so systemd must create the service's own directories there.
    for directive, top in (("RuntimeDirectory", Path("/run")), ("LogsDirectory", Path("/var/log"))):
        own = [path for path in map(resolved, paths.outputs) if top in path.parents and _is_new_or_owned(path, user)]
        lines += _directives(directive, (path.relative_to(top) for path in own))
    return lines


def _restrictions() -> str:
    """Debian 12's systemd prepares a private /dev in /tmp, and cannot start the unit if that is read-only."""
    is_read_only = os.path.isdir(top := _TEMPORARY[0]) and not os.access(top, os.W_OK)
    return _RESTRICTIONS.replace("PrivateDevices=yes\n", "") if is_read_only else _RESTRICTIONS


def _is_new_or_owned(path: Path, user: str) -> bool:
    try:
        return not os.path.exists(path) or path.stat().st_uid == pwd.getpwnam(user).pw_uid
    except KeyError:  # the user does not exist yet
        return False


def _capabilities(settings: Settings) -> list[str]:
    ports = (re.search(r":(\d+)/?$", url) for url in settings.configured.items(*LISTEN_FLAGS))
    if any(port and 0 < int(port[1]) < _FIRST_UNPRIVILEGED_PORT for port in ports):
        return ["CapabilityBoundingSet=CAP_NET_BIND_SERVICE", "AmbientCapabilities=CAP_NET_BIND_SERVICE"]
    return ["CapabilityBoundingSet="]


def defaults_script(settings: Settings) -> str:
    """Return the shell code that selects the service, and its client certificate for users who can read the key."""
    layout = settings.layout
    # A witness serves no clients itself.
    endpoints = ",".join(settings.values.join_urls) if settings.is_witness else settings.local_url
    own = ""
    if layout.instance:  # this command must never fall back on the default service
        own = f"""\
export {INSTANCE_VARIABLE}={layout.instance}
{_export_default("ENDPOINTS", endpoints)}
if [ "${{1-}}" = certificate ]; then
    {_export_default("CERT_DIR", layout.settings_directory)}
    {_export_default("DATA_DIR", settings.data_directory)}
fi
"""
    return f"""\
{own}if [ -r "{layout.settings_directory}/client.key" ] || [ "${{1-}}" = certificate ]; then
    {_export_default("ENDPOINTS", endpoints)}
    {_export_default("CACERT", layout.settings_directory / "ca.crt")}
    {_export_default("CERT", layout.settings_directory / "client.crt")}
    {_export_default("KEY", layout.settings_directory / "client.key")}
fi
"""


def wrapper_script(layout: Layout, program: Program) -> str:
    """Return the command that runs the program with the defaults of a service."""
    return f'#!/bin/sh\n. {layout.defaults_file}\nexec {shlex.quote(program.command)} "$@"\n'


def _export_default(name: str, value: object) -> str:
    escaped = re.sub(r'[\\"$`}]', r"\\\g<0>", str(value))
    return f'export "DQLITE_PY_{name}=${{DQLITE_PY_{name}-{escaped}}}"'


def uninstaller_script(layout: Layout, program: Program) -> str:
    """Return the script that removes the service."""
    return f"""\
#!/bin/sh
# Remove {layout.unit}. The data, token and certificates are kept unless --data is given.
exec {shlex.quote(program.command)} service uninstall{layout.option} "$@"
"""
