"""Support for ``manage.py dbshell``, and conversion of Django's database settings to the driver's
URL.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import quote

from django.db.backends.base.client import BaseDatabaseClient

from dqlite_py.sql.session.settings import Settings

_FLAGS: Final = {"cafile": "--cacert", "certfile": "--cert", "keyfile": "--key"}
_HAS_PORT: Final = re.compile(r"([^:]+|\[[^]]*\]):\d+")


def connection_url(settings: Mapping[str, Any]) -> str:
    """Return the driver's URL for an entry of ``DATABASES``.

    PORT applies to hosts without a port.
    """
    hosts = [host.strip() for host in str(settings["HOST"]).split(",") if host.strip()]
    if port := settings["PORT"]:
        hosts = [host if _HAS_PORT.fullmatch(host) else f"{host}:{port}" for host in hosts or [""]]
        hosts = [host if host[0] != ":" else f"127.0.0.1{host}" for host in hosts]
    return f"dqlite://{','.join(hosts)}/{quote(str(settings['NAME']), safe='')}"


class DatabaseClient(BaseDatabaseClient):
    """The launcher of the SQL shell for ``manage.py dbshell``."""

    executable_name = "dqlite-py"

    @classmethod
    def settings_to_cmd_args_env(
        cls, settings_dict: Mapping[str, Any], parameters: Iterable[str]
    ) -> tuple[list[str], dict[str, str] | None]:
        """Return the shell's command line and environment.

        The password goes into the environment, where other users of the machine cannot read it.
        """
        options = settings_dict["OPTIONS"]
        secure = bool(options.get("tls") or options.keys() & _FLAGS.keys())
        scheme = "https" if secure else "http"
        servers = Settings.parse(connection_url(settings_dict)).addresses
        endpoints = ",".join(f"{scheme}://{address}" for address in servers)
        command = [cls.executable_name, "sql", "--endpoints", endpoints]
        for name, flag in _FLAGS.items():
            if name in options:
                command += [flag, str(options[name])]
        user, password = settings_dict["USER"], settings_dict["PASSWORD"]
        environment = {"DQLITE_PY_USER": f"{user}:{password}"} if user else None
        return [*command, settings_dict["NAME"], *parameters], environment
