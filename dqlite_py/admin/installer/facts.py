"""Everything that an installation needs to know, as immutable values. ``inspection`` reads them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

from dqlite_py.admin.installer.arguments import Request
from dqlite_py.admin.installer.flags import RESTORE_FLAGS, Flags, is_bucket
from dqlite_py.admin.installer.k3s.configuration import K3s
from dqlite_py.admin.installer.k3s.etcd_settings import EtcdFiles
from dqlite_py.admin.installer.k3s.migration import Migration
from dqlite_py.admin.installer.k3s.shared_settings import K3sState
from dqlite_py.admin.installer.layout import Program
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.lib.config.inheritance import Offer
from dqlite_py.lib.system.interfaces import Network


class Command(Enum):
    """The subcommand of ``dqlite-py service`` that runs."""

    INSTALL = auto()
    SET = auto()
    UPGRADE = auto()


@dataclass(frozen=True, slots=True)
class Host:
    """The machine and the operator's shell."""

    network: Network
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    has_systemd: bool = True
    is_systemd_running: bool = True
    has_terminal: bool = False
    keepalived: str = ""  # its path, if it is installed
    shells: tuple[str, ...] = ()
    is_bundle: bool = False  # pip cannot add packages to the program
    optional_modules: frozenset[str] = frozenset()  # those that the program has
    read_only_directories: frozenset[Path] = frozenset()  # among those of the layout
    # Both sets cover the paths that the flags name.
    unreadable_paths: frozenset[str] = frozenset()
    directories: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Service:
    """The results of earlier installations."""

    saved: Flags = field(default_factory=Flags)
    has_unit: bool = False
    unit_flags: Flags = field(default_factory=Flags)  # without a unit, only the recorded FOLLOWING_FLAGS
    cluster_id: int = 0  # 0 if the service has no data, or if its identity is damaged
    is_identity_damaged: bool = False
    token: str = field(default="", repr=False)  # the secret that it uses now
    first_token: str = field(default="", repr=False)  # the content of the token file, which a rotation does not change
    has_token_file: bool = False  # a dry run may be unable to read it
    peer_urls: tuple[str, ...] | None = None  # those of the other members, if the server records them
    foreign_files: tuple[str, ...] = ()  # files with the instance's name that the installer did not write
    has_k3s: bool = False  # it was set up with --k3s
    is_joining: bool = False  # a join was interrupted
    was_removed_with_package: bool = False
    restored: Flags = field(default_factory=Flags)  # the flags that selected the backup from which its data came
    has_unknown_source: bool = False  # it may come from a backup that no file names
    own_k3s_names: tuple[str, ...] = ()  # the shared settings that the operator has or had in this machine's files
    k3s_secrets: tuple[str, ...] = field(default=(), repr=False)  # its own copies of k3s's tokens

    @property
    def has_data(self) -> bool:
        """Whether the server has become a member of a cluster."""
        return bool(self.cluster_id) or self.is_identity_damaged


@dataclass(frozen=True, slots=True)
class K3sFacts:
    """The k3s server of this machine, or the one that its installer would set up."""

    config: K3s
    has_agent: bool = False
    must_install: bool = False
    migration: Migration | None = None  # the recorded one, finished or not
    has_retired_etcd: bool = False
    running_etcd_urls: tuple[str, ...] = ()  # those of embedded etcd's other members
    etcd_files: EtcdFiles = field(default_factory=EtcdFiles)
    is_virtual_ip_taken: bool = False  # a stranger responds at the given address
    is_untried: bool = False  # an earlier run has installed it, and did not complete
    release: str = ""  # that of the binary; it is read only to be compared
    command: tuple[str, ...] = field(default=(), repr=False)  # this and the variables are those of its unit
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)


class Contact(Enum):
    """The result of contacting the servers that the flags name."""

    UNKNOWN = auto()  # they were not contacted, or cannot identify themselves to this machine yet
    UNREACHABLE = auto()
    REFUSED = auto()
    RESPONDED = auto()


@dataclass(frozen=True, slots=True)
class Cluster:
    """The cluster to which the service belongs, or which it is asked to join."""

    contact: Contact = Contact.UNKNOWN
    detail: str = ""  # the reason of a refusal
    id: int = 0
    member_addresses: tuple[str, ...] = ()
    k3s: K3sState | None = None  # None if it cannot be read before the member runs
    running_old_servers: tuple[str, ...] = ()  # the URLs of members that run where the restored cluster ran
    old_peer_urls: tuple[str, ...] = ()  # those of all servers of the restored cluster
    is_clone: bool = False  # another machine runs as this service's member
    k3s_release: str = ""  # it is read only for a new k3s
    offer: Offer | None = None  # it is read only for a join
    unmounted_destinations: tuple[str, ...] = ()  # the offered flags whose disks this machine lacks
    missing_mounts: frozenset[Path] = frozenset()  # those of the member's backups that this machine lacks


@dataclass(frozen=True, slots=True)
class Inheritance:
    """The settings that this run takes from the cluster's offer."""

    flags: Flags = field(default_factory=Flags)
    variables: Mapping[str, str] = field(default_factory=dict)
    omitted: Mapping[str, str] = field(default_factory=dict)  # the reason for each flag that does not fit


@dataclass(frozen=True, slots=True)
class Facts:
    """The complete input of the checks and the plan."""

    command: Command
    request: Request  # its token includes the content of --token-file
    program: Program
    settings: Settings  # the requested flags with the installed address, which may be empty
    host: Host
    service: Service = field(default_factory=Service)
    k3s: K3sFacts | None = None  # None unless the service has or gets a k3s
    cluster: Cluster = field(default_factory=Cluster)
    is_cluster_read: bool = False  # the checks also run before that
    inheritance: Inheritance = field(default_factory=Inheritance)  # ``settings`` include its flags

    @property
    def is_asked_to_join(self) -> bool:
        """Whether this run, and not only an earlier one, names other servers."""
        return bool(self.request.flags.only("server", "initial-cluster", "config-file"))

    @property
    def takes_variables(self) -> bool:
        """Whether the shell's variables for S3 are meant for the service. Root may have others for other work."""
        flags, is_new = self.request.flags, self.command is Command.INSTALL and not self.service.has_data
        return any(map(is_bucket, flags)) or bool(flags if is_new else flags.only("config-file"))

    @property
    def may_inherit(self) -> bool:
        """Whether this run joins a cluster, and can add flags to the service."""
        is_new = self.command is Command.INSTALL and not self.service.has_data
        return is_new and bool(self.settings.values.join_urls) and not self.settings.config_file

    @property
    def has_new_k3s(self) -> bool:
        """Whether this run sets up a k3s that has never started."""
        return bool(self.k3s and self.sets_up_k3s and not self.k3s.config.stored_secret())

    @property
    def has_new_k3s_on_old_data(self) -> bool:
        """Whether that k3s meets the data of an earlier one, which this member had before the run."""
        is_member = self.service.has_data and not self.service.is_joining
        return self.has_new_k3s and is_member and bool(self.cluster.k3s and self.cluster.k3s.bootstrap_keys)

    @property
    def unfinished_migration(self) -> Migration | None:
        """The recorded migration, if it was interrupted."""
        migration = self.k3s.migration if self.k3s else None
        return migration if migration and not migration.is_finished else None

    @property
    def rebuilds(self) -> bool:
        """Whether this run creates a cluster from a backup. An upgrade only repeats the choices of an earlier run."""
        is_restore = bool(self.settings.values.restore) and not self.service.has_data
        return is_restore and self.command is not Command.UPGRADE

    @property
    def rebuilds_k3s(self) -> bool:
        """Whether this run creates the datastore of k3s from a backup that its flags name."""
        is_restore = bool(self.settings.saved.value("restore")) and not self.settings.config_file
        return self.sets_up_k3s and is_restore and not self.service.has_data

    @property
    def idle_restore_flags(self) -> Flags:
        """The given flags of a restore, if the server would ignore them because it has data."""
        is_idle = self.service.has_data and not self.settings.values.restores_automatically
        return self.request.flags.only(*RESTORE_FLAGS) if is_idle else Flags()

    @property
    def sets_up_k3s(self) -> bool:
        """Whether this run configures and starts k3s."""
        return self.command is Command.INSTALL and (self.request.k3s or self.unfinished_migration is not None)
