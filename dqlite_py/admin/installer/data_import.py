"""The import of kine's or etcd's data for the service, which must fit the service's limits."""

from __future__ import annotations

import shutil
from pathlib import Path

from dqlite_py.admin.installer.credentials import store_variables
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import delete, say, warn
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import ENV_PREFIX


def import_data(settings: Settings, kind: str, source: str, copy: Path, *, is_migration: bool = False) -> None:
    """Import ``source`` as the snapshot ``copy``. If it does not fit, a migration raises StartRefused; others warn."""
    from dqlite_py.admin.progress import progress_bar  # these need installed packages
    from dqlite_py.admin.transfer.fitted_import import SourceFile, import_for_server
    from dqlite_py.admin.transfer.limits import ServerLimits

    delete(copy)
    limits = ServerLimits.read(settings.configured.value, may_raise=not settings.config_file)
    wal = str(Path(source).parent.with_name("wal")) if is_migration and kind == "etcd" else ""
    file, path = SourceFile(kind, source, is_migration, wal), settings.layout.environment_file
    fit = import_for_server(file, str(copy), limits, str(settings.data_directory), progress_bar)
    say(".\n".join(fit.notes) + ".")
    if is_migration and fit.obstacles:
        raise StartRefused(reason=f"the data does not fit: {'; '.join(fit.obstacles)}, and repeat the command")
    for text in (*fit.warnings, *fit.obstacles):
        warn(text)
    # A variable yields to a flag that the operator sets later.
    if variables := {ENV_PREFIX + name.upper().replace("-", "_"): str(value) for name, value in fit.raised.items()}:
        store_variables(path, variables)
        say(f"Stored {', '.join(variables)} in {path}. Servers that join inherit the new limits.")
    shutil.chown(copy, settings.layout.name)
