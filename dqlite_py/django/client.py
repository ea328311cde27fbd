"""The connection URL for Django's settings, and ``manage.py dbshell``, which runs ``dqlite-py
sql``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from django.db.backends.base.client import BaseDatabaseClient

from dqlite_py.client.settings import Settings

_FLAGS: Final = {"cafile": "--cacert", "certfile": "--cert", "keyfile": "--key"}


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
        from dqlite_py.django.base import url_of

        options = settings_dict["OPTIONS"]
        secure = bool(options.get("tls") or options.keys() & _FLAGS.keys())
        scheme = "https" if secure else "http"
        servers = Settings.parse(url_of(settings_dict)).addresses
        endpoints = ",".join(f"{scheme}://{address}" for address in servers)
        command = [cls.executable_name, "sql", "--endpoints", endpoints]
        for name, flag in _FLAGS.items():
            if name in options:
                command += [flag, str(options[name])]
        user, password = settings_dict["USER"], settings_dict["PASSWORD"]
        environment = {"DQLITE_PY_USER": f"{user}:{password}"} if user else None
        return [*command, settings_dict["NAME"], *parameters], environment
