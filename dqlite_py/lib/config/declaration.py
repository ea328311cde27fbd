"""The declaration of one setting: its flag, environment variable, parser and default."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from dqlite_py.lib.config import parsing

ENV_PREFIX = "DQLITE_PY_"
ETCD_ENV_PREFIX = "ETCD_"


class Topic(Enum):
    """The headings under which ``--help`` and docs/flags.md list the settings, in that order."""

    MEMBER = "Member"
    CLUSTER = "Creating and joining a cluster"
    RAFT = "Raft"
    CLIENTS = "Client connections"
    LIMITS = "Limits"
    TLS = "Certificates and encryption"
    AUTH = "Login tokens and passwords"
    BACKUPS = "Scheduled snapshots and archiving"
    RECOVERY = "Reset and restore"
    MAINTENANCE = "Maintenance"
    OBSERVABILITY = "Logging and metrics"


@dataclass(frozen=True, slots=True)
class Setting:
    """A server setting: its flag name without the leading dashes, its parser and its default.

    An empty environment variable counts as unset (etcd behaviour), unless ``may_be_empty`` is set.
    """

    name: str
    parse: Callable[[str, Any], Any]
    default: Any  # unparsed, as a user would write it
    help_text: str
    is_secret: bool = False
    may_be_empty: bool = False
    only_for_port: str = ""  # for a TLS setting that only one of the ports has
    placeholder: str = ""  # stands for the value in ``--help``; a boolean flag has none
    default_text: str = ""  # describes the effective default, if that is computed from ``default``
    topic: Topic | None = None  # None in a declaration: the ``TOPIC`` of the declaring class

    @property
    def is_switch(self) -> bool:
        """Whether the flag is boolean, and so needs no value."""
        return self.parse is parsing.parse_bool

    @property
    def shown_default(self) -> str:
        """The effective default, as help texts show it; empty if the setting is unset by default."""
        return self.default_text or (str(self.default).lower() if self.is_switch else str(self.default))


def env_variable_name(name: str, prefix: str = ENV_PREFIX) -> str:
    """Return the name of the environment variable of the flag ``name``."""
    return prefix + name.upper().replace("-", "_")


def setting(name: str, parse: Callable[[str, Any], Any], default: Any, summary: str, **more: Any) -> Any:
    """Declare a dataclass field as a server setting. The arguments are those of ``Setting``."""
    declared = Setting(name, parse, default, summary, **more)
    return field(default=parse(name, default), repr=not declared.is_secret, metadata={"setting": declared})


def text_setting(name: str, summary: str, **more: Any) -> Any:
    """Declare a setting whose value is any text, and empty by default."""
    return setting(name, parsing.parse_text, "", summary, **more)


def switch_setting(name: str, summary: str, **more: Any) -> Any:
    """Declare a boolean setting that is off by default."""
    return setting(name, parsing.parse_bool, False, summary, **more)
