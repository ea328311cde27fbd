"""The names and paths of the services on a machine, and of the program that they run."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dqlite_py.errors import StartRefused

PRODUCT: Final = "dqlite-py"
SCRIPT_PREFIX: Final = Path("/opt/dqlite-py")  # where install.sh puts the program
PACKAGE_PREFIX: Final = Path("/usr/lib/dqlite-py")  # where the .deb and the .rpm put it
FALLBACK_COMMAND_DIRECTORY: Final = Path("/opt/bin")  # as for k3s, if /usr/local/bin is read-only
DEFAULT_CLIENT_PORT: Final = 2379
PROXY_PORT: Final = 2378  # k3s itself uses 2381, 2382, 2399 and 2400
PROXY_UNIT: Final = "dqlite-py.proxy.service"  # the dot keeps it apart from the units of instances
ADDRESS_UNIT: Final = "dqlite-py.address"  # a path unit and its service
VIRTUAL_IP_DIRECTORY: Final = Path("/run/dqlite-py.virtual-ip")  # the runtime directory of keepalived
UMASK: Final = 0o022  # the service's user must be able to read what root creates
_INSTANCE_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,19}[a-z0-9])?")  # a user name has at most 32 characters
_ETC: Final = Path("/etc")
_RECORD_FILE: Final = "service.json"


@dataclass(frozen=True, slots=True)
class Program:
    """A virtual environment or an unpacked single file. In a dry run it may not exist yet."""

    prefix: Path

    @property
    def command(self) -> str:
        """The path of ``dqlite-py``."""
        return str(self.prefix / "bin/dqlite-py")

    @property
    def python(self) -> str:
        """The path of the environment's Python."""
        return str(self.prefix / "bin/python")

    @property
    def interpreter(self) -> str:
        """The file that ``python`` leads to, or will lead to once the environment exists."""
        return os.path.realpath(self.python if os.path.exists(self.python) else sys.executable)

    @property
    def is_bundle(self) -> bool:
        """Whether the program has a Python of its own, to which pip cannot add packages."""
        return (self.prefix / "lib/interpreter").exists()


@dataclass(frozen=True, slots=True)
class Layout:
    """The names and paths of one service. ``instance`` is empty for the default service."""

    instance: str = ""
    unit_directory: Path = Path("/etc/systemd/system")
    command_directory: Path = Path("/usr/local/bin")
    recorded_port: int | None = None  # the client port that an earlier run chose

    @classmethod
    def of(cls, instance: str) -> Layout:
        """Return the layout of a service, installed or not. Raises StartRefused for an invalid name.

        Environment variables override the directories that an earlier run recorded.
        """
        if instance and not _INSTANCE_NAME.fullmatch(instance):
            raise StartRefused(
                reason=f"--instance: '{instance}' must have at most 21 lowercase letters, digits and inner dashes"
            )
        usual = cls(instance)
        record = read_record(usual.record_file)
        units = os.environ.get("INSTALL_DQLITE_PY_SYSTEMD_DIR") or record.get("units", usual.unit_directory)
        commands = os.environ.get("INSTALL_DQLITE_PY_BIN_DIR") or record.get("commands", usual.command_directory)
        return cls(instance, Path(units).absolute(), Path(commands).absolute(), record.get("port"))

    def record(self, port: int, address: str, following_flags: Sequence[str], **lists: Sequence[str]) -> str:
        """Return the content of ``record_file``. Empty ``lists`` are left out."""
        fields = {"units": str(self.unit_directory), "commands": str(self.command_directory), "port": port}
        fields |= {"address": address, "following": following_flags}
        return json.dumps(fields | {name: items for name, items in lists.items() if items}) + "\n"

    @property
    def name(self) -> str:
        """The name of the unit, the user, the directories and the command."""
        return f"{PRODUCT}-{self.instance}" if self.instance else PRODUCT

    @property
    def option(self) -> str:
        """The text that selects this service in a command line, with a leading space unless it is empty."""
        return f" --instance {self.instance}" if self.instance else ""

    @property
    def unit(self) -> str:
        """The name of the systemd unit."""
        return f"{self.name}.service"

    @property
    def unit_file(self) -> Path:
        """The path of the systemd unit."""
        return self.unit_directory / self.unit

    @property
    def settings_directory(self) -> Path:
        """The directory with the token, the certificates and the saved flags."""
        return _ETC / self.name

    @property
    def state(self) -> Path:
        """The service's working directory."""
        return Path("/var/lib", self.name)

    @property
    def data(self) -> Path:
        """The data directory, unless a configuration file names another."""
        return self.state / "data"

    @property
    def flags_file(self) -> Path:
        """The file with the flags that the operator gave."""
        return self.settings_directory / "flags"

    @property
    def failures_file(self) -> Path:
        """The file in which the unit counts failed starts."""
        return Path(f"/run/{self.name}.failures")

    @property
    def token_file(self) -> Path:
        """The file with the token of the installation. After a rotation, the data directory has a newer one."""
        return self.settings_directory / "token"

    @property
    def environment_file(self) -> Path:
        """The server's environment variables. systemd reads the file as root."""
        return self.settings_directory / "environment"

    @property
    def recovery_file(self) -> Path:
        """The record of an unfinished ``service restore``, ``reset`` or ``rejoin``."""
        return self.settings_directory / "recovery.json"

    @property
    def record_file(self) -> Path:
        """The file with the choices of the installer that later runs must repeat."""
        return self.settings_directory / _RECORD_FILE

    @property
    def reinstall_marker(self) -> Path:
        """A file that exists between the removal of the package and its next installation."""
        return self.settings_directory / "reinstall"

    @property
    def join_marker(self) -> Path:
        """A file that exists from the first start of a joining server until its installation is complete."""
        return self.settings_directory / "joining"

    @property
    def defaults_file(self) -> Path:
        """The shell code that ``wrapper`` and the packages' /usr/bin/dqlite-py read."""
        return self.settings_directory / "defaults.sh"

    @property
    def wrapper(self) -> Path:
        """The command that passes this service's endpoint and client certificate to the program."""
        return self.command_directory / self.name

    @property
    def uninstaller(self) -> Path:
        """The script that removes this service."""
        return self.command_directory / f"{self.name}-uninstall.sh"


def read_record(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file of the installer, or {} if there is none. Raises StartRefused."""
    try:
        return dict(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except (TypeError, ValueError):
        raise StartRefused(reason=f"{path} is damaged; restore it from a backup, or delete it") from None


def known_services() -> list[Layout]:
    """Return the services that have settings on this machine, the default one first. They may be uninstalled."""
    names = [path.parent.name.removeprefix(f"{PRODUCT}-") for path in _ETC.glob(f"{PRODUCT}-*/{_RECORD_FILE}")]
    default = [""] if Layout().flags_file.exists() else []
    return [Layout.of(name) for name in (*default, *sorted(filter(_INSTANCE_NAME.fullmatch, names)))]


def has_systemd() -> bool:
    """Return whether this machine has systemd, running or not."""
    return shutil.which("systemctl") is not None


def require_root() -> None:
    """Raise StartRefused unless this process runs as root."""
    if os.geteuid() != 0:
        raise StartRefused(reason="this command changes a system service; run it as root, for example with sudo")


@contextmanager
def exclusive(layout: Layout) -> Iterator[int]:
    """Hold the lock that allows only one command at a time to change a service.

    Yields the lock's descriptor; a child process that inherits it also holds the lock. Raises
    StartRefused if the lock is taken or the user is not root.
    """
    require_root()
    os.umask(UMASK)
    layout.settings_directory.mkdir(0o755, exist_ok=True)
    with open(os.open(layout.settings_directory / "lock", os.O_CREAT | os.O_RDONLY, 0o600)) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StartRefused(
                reason=f"another command that changes {layout.unit} is still running; wait for it to finish"
            ) from None
        yield file.fileno()
