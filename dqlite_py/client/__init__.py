"""The SQL driver: a PEP 249 (DB-API 2.0) interface to a cluster, and an asyncio variant.

    connection = dqlite_py.connect("dqlite://a,b,c/app")

The package ``dqlite_py`` exports the same names. They are imported on first access, because every Python
process under ``dqlite-py run`` imports ``redirection``, and few of them need the driver.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dqlite_py.client.dbapi import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        return getattr(import_module("dqlite_py.client.dbapi"), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__getattr__("__all__")})
