"""Server settings: immutable, validated once, and with units in their names.

``settings`` declares each setting once, for the flags of ``dqlite-py server``, the variables
``DQLITE_PY_*`` and ``ETCD_*``, and the keys of ``--config-file``. A flag overrides a variable, and
a settings file replaces both (etcd behaviour). ``UNSUPPORTED_FLAGS`` are etcd's flags that have no
effect here. ``settings_file`` is imported only when needed, because YAML is slow to import.
"""

from __future__ import annotations

from dqlite_py.config.backup_settings import SnapshotConfig
from dqlite_py.config.declaration import ENV_PREFIX, ETCD_ENV_PREFIX, Setting, variable
from dqlite_py.config.endpoint import Endpoint
from dqlite_py.config.etcd_flags import UNSERVED, Unserved, names_of
from dqlite_py.config.loading import DEFAULT_PEER_URLS, load
from dqlite_py.config.parsing import JwtConfig
from dqlite_py.config.settings import (
    SETTINGS,
    AuthConfig,
    JoinConfig,
    MemberConfig,
    ObservingConfig,
    SecurityConfig,
    ServerConfig,
    ServingConfig,
    TlsConfig,
    UpkeepConfig,
)
from dqlite_py.config.sources import flag_names, nearest

__all__ = [
    "DEFAULT_PEER_URLS",
    "ENV_PREFIX",
    "ETCD_ENV_PREFIX",
    "SETTINGS",
    "UNSERVED",
    "AuthConfig",
    "Endpoint",
    "JoinConfig",
    "JwtConfig",
    "MemberConfig",
    "ObservingConfig",
    "SecurityConfig",
    "ServerConfig",
    "ServingConfig",
    "Setting",
    "SnapshotConfig",
    "TlsConfig",
    "Unserved",
    "UpkeepConfig",
    "flag_names",
    "load",
    "names_of",
    "nearest",
    "variable",
]
