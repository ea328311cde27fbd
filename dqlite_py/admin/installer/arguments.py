"""The command line and the environment variables of ``service install`` and ``service set``."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final

from dqlite_py.admin.installer.flags import RESTORE_FLAGS, ROLE_FLAGS, Flags, either_form, family, name_of, value_of
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import nearest
from dqlite_py.lib.config.inheritance import DESTINATION_FLAGS
from dqlite_py.lib.go_flags import WrongFlag, commands_flags

USAGE: Final = """\
Install or upgrade a dqlite-py server as a systemd service. Run as root.

Usage:
  Create a cluster:  {me} [--k3s] --cluster-init
  Join a cluster:    {me} [--k3s] --server https://HOST:2379 --token TOKEN
  Upgrade:           {me}

`dqlite-py service token` prints TOKEN on a server of the cluster. The flags of earlier runs are kept,
unless this one names them.
A join inherits the cluster's release of k3s, and the backup and tuning flags that it does not set.
A repetition restarts a running unit only if its program, configuration or certificates have changed.

Options:
  --k3s                 Also run a k3s server on this datastore, take backups twice a day, and keep
                        the changes of two days (--snapshot-history 0 turns that off).
  --k3s-installer FILE  If k3s is not installed, run this copy of its installer instead of
                        downloading https://get.k3s.io.
  --virtual-ip ADDRESS  Serve the Kubernetes API on this address, which keepalived moves between
                        the servers. Joining machines inherit it; 'none' removes it.
  --record-k3s-settings Make this server's k3s settings those of the cluster.
  --migrate             Move an existing k3s from SQLite or embedded etcd without asking.
  --instance NAME       Install a member of a separate cluster beside the default service.
  --unset NAME          Remove a saved flag. Can be repeated.
  --dry-run             Print the changes and restarts without making them.
  --force               Restart even if the others lose their quorum or their last running k3s.
  -o, --output json     Print the changes, restarts and warnings as JSON, and no token.
  --source SOURCE       Install the program from a checkout, a wheel, the URL of a git repository,
                        or the single-file build. [default: this program or checkout]
  --address HOST        Always advertise this address to members and clients. [default: k3s's
                        node-ip, or a detected address, whose changes the server follows]
  --tls-san NAME        Add a host name or address to the certificates. Can be repeated.
  --restore PATH        With --cluster-init, start from a snapshot, the latest state in a backup
                        directory or bucket, an etcd snapshot, or k3s's state.db. The backup's
                        schedule, retention and recipients apply, unless you name others.
  --config-file FILE    Read all server settings from this file instead of from flags.

Other flags are passed to the server; see 'dqlite-py server --help'.

Environment variables:
  DQLITE_PY_SERVER, DQLITE_PY_TOKEN, DQLITE_PY_TOKEN_FILE, INSTALL_DQLITE_PY_SOURCE
                                      Defaults for --server, --token, --token-file and --source.
  INSTALL_DQLITE_PY_EXEC              Additional flags.
  INSTALL_DQLITE_PY_PYTHON            The Python interpreter to use.
  INSTALL_DQLITE_PY_BIN_DIR           Directory for commands. [default: /usr/local/bin, or /opt/bin]
  INSTALL_DQLITE_PY_SYSTEMD_DIR       Directory for the unit. [default: /etc/systemd/system]
  INSTALL_DQLITE_PY_SKIP_ENABLE=true  Do not enable or start the service.
  INSTALL_DQLITE_PY_SKIP_START=true   Do not start the service.
  INSTALL_DQLITE_PY_UNPINNED=true     Let pip choose dependencies, without checking hashes.
  INSTALL_DQLITE_PY_COMPILE=true      Let pip compile dependencies that have no wheel.
  AWS_*                               Stored for the service if this command names an S3 bucket.
  HTTP(S)_PROXY, NO_PROXY             Stored for the service if it needs them to reach that bucket.
  INSTALL_K3S_*, K3S_*                Passed to the installer of k3s, or named as ignored."""

INSTANCE_VARIABLE: Final = "INSTALL_DQLITE_PY_INSTANCE"  # an instance's own command sets it
FORCE_VARIABLE: Final = "INSTALL_DQLITE_PY_FORCE"
FORCE_ADVICE: Final = f"--force (for a package manager, with {FORCE_VARIABLE}=true)"
NO_VIRTUAL_IP: Final = "none"
_K3S_OPTIONS: Final = ("k3s-installer", "migrate", "record-k3s-settings", "virtual-ip")
_SWITCHES: Final = ("dry-run", "force", "help", "k3s", "migrate", "record-k3s-settings")
_OPTIONS: Final = ("instance", "k3s-installer", "output", "source", "token", "token-file", "unset", "virtual-ip")
_PATH_FLAGS: Final = (*family("*-file"), *DESTINATION_FLAGS, "restore", "restore-identity", "k3s-installer")
_K3S_FLAGS_HINT: Final = "The flags of k3s belong in /etc/rancher/k3s/config.yaml."
_URL: Final = r"https?://([^][/,:@\s]+|\[[^],]+\]):[0-9]+/?"


@dataclass(frozen=True, slots=True)
class Request:
    """The arguments of one run. ``flags`` are those that the installer saves."""

    flags: Flags = field(default_factory=Flags)
    unset: tuple[str, ...] = ()
    instance: str = ""
    source: str = ""
    token: str = field(default="", repr=False)
    token_file: str = ""
    k3s: bool = False
    k3s_installer: str = ""
    migrate: bool = False
    virtual_ip: str = ""
    records_k3s_settings: bool = False
    is_dry_run: bool = False
    is_forced: bool = False  # the check before a stop is skipped
    wants_help: bool = False
    wants_json: bool = False

    def applied_to(self, saved: Flags, *, is_new: bool) -> Flags:
        """Return the saved flags after this run, which changes only those that it names.

        ``--server`` excludes ``--cluster-init`` and ``--restore``. If the run creates the member (``is_new``) and says
        how, it also replaces what an earlier attempt said about that.
        """
        names = [name.removeprefix("experimental-") for name in (*map(name_of, self.flags), *self.unset)]
        saved = saved.without(*either_form(*names, *(f"experimental-{name}" for name in names)))
        if self.flags.is_on("cluster-init") or self.flags.value("server"):
            saved = saved.without("cluster-init", "server")
        if has_new_role := is_new and self.flags.only(*ROLE_FLAGS):
            saved = saved.without(*ROLE_FLAGS, "initial-cluster-state", "witness", "replica")
        if (has_new_role or self.flags.value("server")) and not saved.is_on("auto-restore"):
            saved = saved.without(*RESTORE_FLAGS)
        return saved.plus(self.flags)


def command_name(environment: Mapping[str, str]) -> str:
    """Return the command that the operator typed, for use in messages."""
    return environment.get("INSTALL_DQLITE_PY_AS", "dqlite-py service install")


def parse_install(arguments: Sequence[str], environment: Mapping[str, str]) -> Request:
    """Parse the arguments of ``service install``, with the defaults in its environment variables.

    Raises WrongFlag for an unknown flag, and StartRefused for any other mistake.
    """
    try:
        words = [*shlex.split(environment.get("INSTALL_DQLITE_PY_EXEC", "")), *arguments]
    except ValueError:
        raise StartRefused(reason="INSTALL_DQLITE_PY_EXEC contains an unclosed quote") from None
    try:
        given = Flags(_normalize(words[1:] if words[:1] == ["server"] else words))  # k3s accepts that word
    except WrongFlag as error:
        raise WrongFlag(f"{error} {_K3S_FLAGS_HINT}" if "--k3s" in words else str(error), error.unknown) from None
    defaults = {"server": "DQLITE_PY_SERVER", "source": "INSTALL_DQLITE_PY_SOURCE"}
    if not given.only("token", "token-file"):
        defaults |= {"token": "DQLITE_PY_TOKEN", "token-file": "DQLITE_PY_TOKEN_FILE"}
    inherited = [f"--{name}={environment[key]}" for name, key in defaults.items() if environment.get(key)]
    return _request(given.with_defaults(*inherited), environment)


def parse_set(arguments: Sequence[str], environment: Mapping[str, str]) -> Request:
    """Parse the arguments of ``service set``. Raises the errors of ``parse_install``."""
    given = Flags(_normalize(arguments))
    for word in given.only("k3s", *_K3S_OPTIONS, "source", "token", "token-file"):
        command = "dqlite-py service install" + (" --k3s" if word in given.only(*_K3S_OPTIONS) else "")
        raise StartRefused(reason=f"`service set` cannot change --{name_of(word)}; pass it to `{command}`")
    return _request(given, environment)


def _request(given: Flags, environment: Mapping[str, str]) -> Request:
    for word in given.only("instance", "k3s-installer", "unset", "virtual-ip"):
        if not value_of(word):  # an unset shell variable must not select the default service
            raise StartRefused(reason=f"--{name_of(word)} needs a value")
    for word in () if given.is_on("k3s") else given.only(*_K3S_OPTIONS):
        raise StartRefused(reason=f"--{name_of(word)} needs --k3s")
    virtual_ip = given.value("virtual-ip")
    with suppress(ValueError):  # a check reports a value that is not an address
        virtual_ip = str(ip_address(virtual_ip))
    return Request(
        flags=given.without(*_SWITCHES, *_OPTIONS),
        unset=tuple(name.removeprefix("--") for name in given.items("unset")),
        instance=given.value("instance") or environment.get(INSTANCE_VARIABLE, ""),
        source=given.value("source"),
        token=given.value("token"),
        token_file=given.value("token-file"),
        k3s=given.is_on("k3s"),
        k3s_installer=given.value("k3s-installer"),
        migrate=given.is_on("migrate"),
        virtual_ip=virtual_ip,
        records_k3s_settings=given.is_on("record-k3s-settings"),
        is_dry_run=bool(given.only("dry-run")),
        is_forced=given.is_on("force") or environment.get(FORCE_VARIABLE) == "true",
        wants_help=bool(given.only("help")),
        wants_json=given.value("output") == "json",
    )


def _normalize(words: Sequence[str]) -> Iterator[str]:
    """Yield each flag as ``--name`` or ``--name=value``. A flag takes the next word unless that is a flag."""
    rest = list(words)
    while rest:
        word = rest.pop(0)
        if not re.match("--?[^-]", word):
            raise StartRefused(reason=f"unexpected argument '{word}'; see --help")
        word = re.sub("^-o(?:=|(?=json$|table$))", "--output=", word)
        word = {"-h": "--help", "-o": "--output"}.get(word, f"--{word.lstrip('-')}")
        name = name_of(word)
        if "=" not in word and name not in _SWITCHES and rest and (name == "unset" or not rest[0].startswith("-")):
            word = f"{word}={rest.pop(0)}"
        _check(word)
        value = value_of(word)
        if name in _PATH_FLAGS and value and "://" not in value:
            word = f"--{name}={os.path.join(os.getcwd(), value)}"  # the service runs in another directory
        yield word


def _check(word: str) -> None:
    name, _, value = word.removeprefix("--").partition("=")
    known = [*_SWITCHES, *_OPTIONS, "address", "tls-san", *commands_flags()]
    if name not in known and not commands_flags().get(name.removeprefix("no-")):
        meant = "--dry-run" if name.startswith("dry") else nearest(f"--{name}", [f"--{one}" for one in known])
        raise WrongFlag(f"No such option --{name}." + (f" Did you mean {meant}?" if meant else ""), f"--{name}")
    if name.startswith("cluster-reset"):
        raise StartRefused(
            reason=f"--{name} is a one-time operation and cannot be a flag of the service; run "
            "'dqlite-py service reset' or 'dqlite-py service restore PATH'"
        )
    if Flags((word,)).is_on("check-config"):
        raise StartRefused(reason="with --check-config, the service would exit at every start; use --dry-run")
    if name == "data-dir":
        raise StartRefused(
            reason="--data-dir is not supported: the service keeps its data in /var/lib/dqlite-py/data, and an "
            "instance in /var/lib/dqlite-py-NAME/data. To use another disk, mount it there or make that path a "
            "symbolic link"
        )
    if name in (*_OPTIONS, "address", "tls-san") and "=" not in word:  # such as before an unset shell variable
        raise StartRefused(reason=f"--{name} needs a value")
    if name in _SWITCHES and value not in ("", "true") and (value != "false" or name == "dry-run"):
        raise StartRefused(reason=f"--{name} takes no value")
    if name == "output" and value not in ("table", "json"):
        raise StartRefused(reason="--output must be table or json")
    if name != "token" and ("\n" in value or "\r" in value):
        raise StartRefused(reason=f"--{name}: the value contains a line break")
    _check_urls(name, value)


def _check_urls(name: str, value: str) -> None:
    """Reject malformed URLs, because this machine's address and TLS mode are derived from them."""
    if name == "server":
        pattern = rf"( *{_URL} *(,|$))+"
    elif name.endswith("-urls"):
        pattern = rf"( *({_URL}|unixs?://[^,]+) *(,|$))*"
    else:
        return
    if not re.fullmatch(pattern, value, re.IGNORECASE):
        example = f"--{name} https://10.0.0.1:{2380 if 'peer' in name else 2379}"
        raise StartRefused(reason=f"--{name}={value}: each URL needs http:// or https:// and a port, as in {example}")
