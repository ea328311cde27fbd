"""A server's configuration, which is validated once at startup and is immutable.

The module ``settings`` declares each setting once. The declaration yields a flag of ``dqlite-py
server``, the environment variables ``DQLITE_PY_*`` and ``ETCD_*``, and a key of ``--config-file``.
A flag overrides a variable, and a settings file replaces both (etcd behaviour). Field names include
their units.

``UNSUPPORTED_FLAGS`` are etcd's flags that have no effect here. The module ``settings_file`` is
imported only when needed, because YAML is slow to import.
"""

from __future__ import annotations

from dqlite_py.lib.config.backup_settings import SnapshotConfig
from dqlite_py.lib.config.declaration import ENV_PREFIX, ETCD_ENV_PREFIX, Setting, Topic, env_variable_name
from dqlite_py.lib.config.etcd_flags import UNSUPPORTED_FLAGS, UnsupportedFlag, flag_aliases
from dqlite_py.lib.config.loading import DEFAULT_PEER_URLS, load
from dqlite_py.lib.config.misspellings import nearest
from dqlite_py.lib.config.parsing import JwtConfig
from dqlite_py.lib.config.settings import (
    SETTINGS,
    AuthConfig,
    JoinConfig,
    MaintenanceConfig,
    MemberConfig,
    ObservabilityConfig,
    SecurityConfig,
    ServerConfig,
    ServingConfig,
    TlsConfig,
)
from dqlite_py.lib.config.sources import flag_names
from dqlite_py.lib.endpoint import Endpoint

__all__ = [
    "DEFAULT_PEER_URLS",
    "ENV_PREFIX",
    "ETCD_ENV_PREFIX",
    "SETTINGS",
    "UNSUPPORTED_FLAGS",
    "AuthConfig",
    "Endpoint",
    "JoinConfig",
    "JwtConfig",
    "MaintenanceConfig",
    "MemberConfig",
    "ObservabilityConfig",
    "SecurityConfig",
    "ServerConfig",
    "ServingConfig",
    "Setting",
    "SnapshotConfig",
    "TlsConfig",
    "Topic",
    "UnsupportedFlag",
    "env_variable_name",
    "flag_aliases",
    "flag_names",
    "load",
    "nearest",
]
