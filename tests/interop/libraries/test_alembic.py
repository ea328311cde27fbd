"""Alembic's batch mode, which recreates a table and copies its rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.kit.requirements import require_module

# ruff: noqa: E402
require_module("alembic")

from alembic import command
from alembic.config import Config
from sqlalchemy import create_engine, inspect, text

pytestmark = pytest.mark.process

ENVIRONMENT = """
from alembic import context
from sqlalchemy import create_engine

with create_engine(context.config.get_main_option("url")).connect() as connection:
    context.configure(connection=connection, render_as_batch=True)
    with context.begin_transaction():
        context.run_migrations()
    connection.engine.dispose()
"""
FIRST = """
import sqlalchemy as sa
from alembic import op

revision, down_revision = "1", None


def upgrade():
    op.create_table(
        "author", sa.Column("id", sa.Integer, primary_key=True), sa.Column("name", sa.String)
    )
    op.create_table(
        "book",
        sa.Column("title", sa.String),
        sa.Column("author_id", sa.Integer, sa.ForeignKey("author.id", ondelete="CASCADE")),
    )
    op.execute("INSERT INTO author VALUES (1, 'ann'), (2, 'bob')")
    op.execute("INSERT INTO book VALUES ('one', 1), ('two', 2), ('three', 2)")


def downgrade():
    op.drop_table("book")
    op.drop_table("author")
"""
SECOND = """
import sqlalchemy as sa
from alembic import op

revision, down_revision = "2", "1"


def upgrade():
    with op.batch_alter_table("author") as author:
        author.alter_column("name", nullable=False, type_=sa.String(99))
        author.add_column(sa.Column("born", sa.Integer, server_default="1900"))
        author.create_unique_constraint("one_of_a_name", ["name"])


def downgrade():
    with op.batch_alter_table("author") as author:
        author.drop_constraint("one_of_a_name")
        author.drop_column("born")
        author.alter_column("name", nullable=True, type_=sa.String)
"""


@pytest.mark.ci
def test_upgrade_and_downgrade_keep_all_rows(url: str, steps: Callable[[], Iterator[int]], tmp_path: Path) -> None:
    (tmp_path / "versions").mkdir()
    (tmp_path / "env.py").write_text(ENVIRONMENT)
    (tmp_path / "versions/first.py").write_text(FIRST)
    (tmp_path / "versions/second.py").write_text(SECOND)
    config = Config()
    config.set_main_option("script_location", str(tmp_path))
    config.set_main_option("path_separator", "os")
    config.set_main_option("url", url)
    engine = create_engine(url)
    command.upgrade(config, "1")
    for number in steps():
        command.upgrade(config, "2") if number % 2 == 0 else command.downgrade(config, "1")
        columns = {one["name"]: one["nullable"] for one in inspect(engine).get_columns("author")}
        assert columns["name"] is (number % 2 == 1)
        assert ("born" in columns) is (number % 2 == 0)
        with engine.connect() as connection:
            books = connection.execute(text("SELECT title, name FROM book JOIN author ON author.id = author_id"))
            assert sorted(map(tuple, books)) == [("one", "ann"), ("three", "bob"), ("two", "bob")]
    engine.dispose()
