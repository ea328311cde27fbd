"""Alembic with generated migrations in batch mode. Importing this module needs Alembic."""

from __future__ import annotations

import re
from pathlib import Path

import sqlalchemy as sa
from alembic import command
from alembic.config import Config

from tests.interop.migrations.comparison import Target, Tool, ToolFailed
from tests.interop.migrations.schemas import Change, Schema, parent_of
from tests.kit import dialects

ENVIRONMENT = """
from alembic import context
from sqlalchemy import engine_from_config, pool

config = context.config
engine = engine_from_config(config.get_section(config.config_ini_section), poolclass=pool.NullPool)
with engine.connect() as connection:
    models = config.attributes["models"]
    context.configure(connection=connection, target_metadata=models, render_as_batch=True, compare_server_default=True)
    with context.begin_transaction():
        context.run_migrations()
"""


def models(schema: Schema) -> sa.MetaData:
    metadata = sa.MetaData(naming_convention={"fk": "%(table_name)s_%(column_0_name)s", "ix": "%(column_0_label)s"})
    for name, table in schema.items():
        columns = [
            sa.Column(
                key,
                sa.Integer if column.type == "integer" else sa.Text,
                *[sa.ForeignKey(f"{parent_of(key)}.id", ondelete=column.on_delete)] * bool(column.on_delete),
                nullable=not column.not_null,
                server_default=None if column.default is None else sa.text(str(column.default)),
                index=column.is_unique,
                unique=column.is_unique,
            )
            for key, column in table.items()
        ]
        sa.Table(name, metadata, sa.Column("id", sa.Integer, primary_key=True), *columns)
    return metadata


class Alembic(Tool):
    """Runs ``alembic init``, and then ``revision --autogenerate`` and ``upgrade head`` for each change."""

    def __init__(self, target: Target) -> None:
        super().__init__(target)
        dialects.register()
        settings = self.folder / "alembic.ini"
        command.init(Config(settings), str(self.folder / "alembic"))
        url = target.driver_url if target.address else f"sqlite:///{target.file}"
        settings.write_text(re.sub(r"(?m)^(sqlalchemy.url|prepend_sys_path) =.*\n", "", settings.read_text()))
        (self.folder / "alembic/env.py").write_text(ENVIRONMENT)
        self.config = Config(settings)
        self.config.set_main_option("sqlalchemy.url", url)

    def apply(self, change: Change) -> None:
        self.config.attributes["models"] = models(change.schema)
        script = command.revision(self.config, change.name, autogenerate=not change.rename)
        if change.rename:  # Alembic cannot detect it
            table, old, new = change.rename
            body = f"with op.batch_alter_table({table!r}) as t: t.alter_column({old!r}, new_column_name={new!r})"
            Path(script.path).write_text(Path(script.path).read_text().replace("    pass", f"    {body}", 1))
        try:
            command.upgrade(self.config, "head")
        except sa.exc.DBAPIError as error:
            raise ToolFailed(error) from error
