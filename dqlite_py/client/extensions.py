"""The driver's ``load_extension``, which only checks that the servers have an extension."""

from __future__ import annotations

from dqlite_py.lib import sqltext
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.session import Session


async def require_extension(session: Session, path: str) -> None:
    """Raise NotSupportedError unless the connected server has an extension with this file's name."""
    name = sqltext.extension_name(path)
    sql = f"SELECT {sqltext.EXTENSION_VERSION_FUNCTION}(CAST(x'{name.encode().hex()}' AS TEXT))"
    outside_transaction = Session(session.settings, session.servers)
    try:
        ((version,),) = await (await outside_transaction.execute(sql, (), "local")).fetch()
    except exceptions.OperationalError as error:
        if error.sqlite_errorname != "SQLITE_ERROR":
            raise
        version = None  # the function is unknown, so the server has no extensions
    if version is None:
        raise exceptions.NotSupportedError(
            f"load_extension() cannot load code into a server, and the server has no extension named {name}: "
            "start all servers with --sql-extension"
        )
