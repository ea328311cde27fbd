"""Behaviour of the dialects that SQLAlchemy's own suite (tests/interop/alchemy) omits, and Alembic."""

from __future__ import annotations

import asyncio
from importlib.metadata import EntryPoint
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config
from sqlalchemy import (
    Column,
    Engine,
    Integer,
    MetaData,
    String,
    Table,
    create_engine,
    event,
    exc,
    insert,
    inspect,
    pool,
    select,
    text,
)
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, registry

from dqlite_py import client
from tests.kit import dialects
from tests.kit.fakes.sql import FakeSql

METADATA = MetaData()
DRINK = Table("drink", METADATA, Column("id", Integer, primary_key=True), Column("name", String))


@registry(metadata=METADATA).mapped
class Drink:
    __table__ = DRINK


REVISION = """
import sqlalchemy as sa
from alembic import op

revision, down_revision = {revision!r}, {before!r}


def upgrade():
    {upgrade}


def downgrade():
    {downgrade}
"""
ENVIRONMENT = """
from alembic import context
from sqlalchemy import create_engine

with create_engine(context.config.get_main_option("url")).connect() as connection:
    context.configure(connection=connection)
    with context.begin_transaction():
        context.run_migrations()
    connection.engine.dispose()
"""


@pytest.fixture(autouse=True, scope="module")
def _known() -> None:
    dialects.register()


def test_the_entry_points_name_dialects() -> None:
    for name, target in dialects.DIALECTS.items():
        dialect = EntryPoint(name, target, "sqlalchemy.dialects").load()
        assert dialect.name == "sqlite"
        assert dialect.is_async is (name == "dqlite.aio")


@pytest.fixture
def engine(service: FakeSql) -> Engine:
    made = create_engine(service.url(f"alchemy{len(service.calls)}"))
    METADATA.create_all(made)
    yield made
    made.dispose()


def test_isolation_levels_map_to_the_drivers(engine: Engine) -> None:
    with engine.connect() as connection:
        raw = connection.connection.dbapi_connection
        assert connection.get_isolation_level() == "DEFERRED"
        connection.execute(select(DRINK))
        assert not raw.in_transaction
    immediate = engine.execution_options(isolation_level="IMMEDIATE")
    with immediate.connect() as connection:
        connection.execute(select(DRINK))
        assert connection.connection.dbapi_connection.in_transaction
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(insert(DRINK).values(name="tea"))
        assert not connection.connection.dbapi_connection.in_transaction
    with engine.connect() as connection:
        assert connection.get_isolation_level() == "DEFERRED"
        assert connection.scalars(select(DRINK.c.name)).all() == ["tea"]


def test_common_recipes_for_sqlite_files_work(service: FakeSql) -> None:
    url = service.url(f"alchemy{len(service.calls)}")
    engine = create_engine(url, isolation_level="READ UNCOMMITTED", pool_pre_ping=True)

    @event.listens_for(engine, "connect")
    def _(connection: client.Connection, _: object) -> None:
        before, connection.autocommit = connection.autocommit, True
        connection.execute("PRAGMA foreign_keys=ON")
        connection.autocommit = before

    for _ in range(2):  # the second time from the pool
        with engine.connect() as connection:
            assert connection.get_isolation_level() == "DEFERRED"
            assert connection.scalar(text("PRAGMA foreign_keys")) == 1
    engine.dispose()


def test_an_abandoned_result_does_not_block_the_next_checkout(service: FakeSql) -> None:
    engine = create_engine(service.url(f"alchemy{len(service.calls)}"), pool_size=2)
    METADATA.create_all(engine)
    with engine.connect() as other:
        with engine.begin() as connection:
            connection.execute(insert(DRINK), [{"name": "tea"}, {"name": "milk"}, {"name": "water"}])
        with engine.connect() as connection:
            abandoned = connection.execute(select(DRINK.c.name))
            assert abandoned.fetchone() == ("tea",)
        other.execute(insert(DRINK).values(name="juice"))
        other.commit()
        with engine.begin() as connection:
            assert connection.execute(insert(DRINK).values(name="beer")).inserted_primary_key == (5,)
    engine.dispose()


@pytest.mark.parametrize("sharing", [pool.StaticPool, pool.SingletonThreadPool])
def test_a_loop_on_a_shared_connection_overwrites_no_unseen_change(service: FakeSql, sharing: type[pool.Pool]) -> None:
    url = service.url(f"alchemy{len(service.calls)}")
    shared, other = create_engine(url, poolclass=sharing), create_engine(url)
    METADATA.create_all(other)
    with other.begin() as connection:
        connection.execute(insert(DRINK), [{"name": "tea"}, {"name": "milk"}, {"name": "water"}])
    with shared.connect() as looping:
        names = looping.execute(select(DRINK.c.name))
        assert names.fetchone() == ("tea",)
        shared.connect().close()
        with other.begin() as connection:
            connection.execute(DRINK.update().values(name=DRINK.c.name + "s"))
        with pytest.raises(exc.OperationalError, match="unfinished query"):
            looping.execute(DRINK.update().where(DRINK.c.id == 1).values(name="tea!"))
    shared.dispose()
    other.dispose()


def test_a_pooled_connection_returns_to_the_mode_that_a_listener_has_set(service: FakeSql) -> None:
    engine = create_engine(service.url(f"alchemy{len(service.calls)}"), pool_size=1)
    event.listen(engine, "connect", lambda connection, _: setattr(connection, "autocommit", False))
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        METADATA.create_all(connection)
    with engine.connect() as connection:
        METADATA.drop_all(connection)
        connection.rollback()
        assert inspect(connection).get_table_names() == ["drink"]
    engine.dispose()


def test_two_deferred_connections_can_both_write_after_reading(engine: Engine) -> None:
    with engine.connect() as one, engine.connect() as other:
        for connection in (one, other):
            connection.execute(select(DRINK)).all()
        for connection, name in ((one, "tea"), (other, "ale")):
            connection.execute(insert(DRINK).values(name=name))
            connection.commit()
        assert set(one.scalars(select(DRINK.c.name))) == {"tea", "ale"}


def test_a_serializable_connection_cannot_write_after_a_stale_read(service: FakeSql) -> None:
    url = service.url(f"alchemy{len(service.calls)}")
    engine = create_engine(url, isolation_level="SERIALIZABLE")
    METADATA.create_all(engine)
    with engine.connect() as one, engine.connect() as other:
        for connection in (one, other):
            connection.execute(select(DRINK)).all()
        one.execute(insert(DRINK).values(name="tea"))
        one.commit()
        with pytest.raises(OperationalError, match="changed"):
            other.execute(insert(DRINK).values(name="ale"))
    engine.dispose()


def test_many_new_objects_are_inserted_in_one_statement_and_get_their_keys(engine: Engine) -> None:
    drinks = [Drink(name=str(number)) for number in range(300)]
    statements = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    with Session(engine) as session:
        session.add_all(drinks)
        session.flush()
        assert statements == ["INSERT INTO drink (name) VALUES (?) RETURNING id"]
        found = session.execute(select(DRINK.c.id, DRINK.c.name)).all()
        assert sorted(found) == [(drink.id, drink.name) for drink in drinks]


def test_an_execution_option_sets_the_consistency_of_a_read(engine: Engine, service: FakeSql) -> None:
    with engine.connect() as connection:
        connection.execute(select(DRINK).execution_options(dqlite_consistency="bounded(2)"))
        assert service.queries[-1].max_staleness_ms == 2000


def test_a_url_can_list_several_servers(service: FakeSql) -> None:
    engine = create_engine(f"dqlite:///app?host=127.0.0.1:9&host={service.address}&create=true")
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT 1")) == 1
    engine.dispose()


def test_a_lost_transaction_leaves_a_usable_connection(engine: Engine, service: FakeSql) -> None:
    with engine.connect() as connection:
        connection.execute(insert(DRINK).values(name="tea"))
        for _ in range(30):  # more often than the driver replays a transaction
            service.fail_next("Transact.execute")
        with pytest.raises(Exception, match="aborted") as caught:
            connection.execute(insert(DRINK).values(name="tea"))
        service.faults.clear()
        assert isinstance(caught.value.orig, client.TransactionLost)
        connection.rollback()
        connection.execute(insert(DRINK).values(name="ale"))
        connection.commit()
        assert connection.scalars(select(DRINK.c.name)).all() == ["ale"]


@pytest.mark.process
def test_a_url_with_the_sqlite_scheme_works(shared_cluster, database_name: str) -> None:
    url = f"sqlite+dqlite://{shared_cluster.endpoints[0]}/{database_name}?create=true"
    engine = create_engine(url, connect_args={"consistency": "local"})

    @event.listens_for(engine, "connect")
    def give_functions(connection: client.Connection, _record: object) -> None:  # as MLflow does
        connection.create_function("double", 1, lambda value: 2 * value)
        connection.create_aggregate("percentile", 2, object)

    with engine.connect() as connection:
        connection.execute(text("PRAGMA case_sensitive_like = true;"))
        assert connection.scalar(text("SELECT 'ann' LIKE 'A%'")) == 0
        assert connection.scalar(text("SELECT 'case_sensitive_like'")) == "case_sensitive_like"
    engine.dispose()

    async def same() -> None:
        engine = create_async_engine(url)
        async with engine.connect() as connection:
            assert await connection.scalar(text("SELECT 1")) == 1
        await engine.dispose()

    asyncio.run(same())


def test_asyncio_engines_buffer_and_stream(service: FakeSql) -> None:
    url = service.url(f"alchemy{len(service.calls)}").replace("dqlite:", "dqlite+aio:")

    async def drink() -> list[str]:
        engine = create_async_engine(url)
        async with engine.begin() as connection:
            await connection.run_sync(METADATA.create_all)
            await connection.execute(insert(DRINK), [{"name": str(n)} for n in range(200)])
        async with engine.connect() as connection:
            names = (await connection.execute(select(DRINK.c.name))).scalars().all()
            streamed = await connection.stream(select(DRINK.c.name))
            assert [row.name async for row in streamed] == names
        await engine.dispose()
        return list(names)

    assert asyncio.run(drink()) == [str(number) for number in range(200)]


def test_alembic_upgrades_and_downgrades(service: FakeSql, tmp_path: Path) -> None:
    url = service.url(f"alembic{len(service.calls)}")
    versions = tmp_path / "versions"
    versions.mkdir()
    (tmp_path / "env.py").write_text(ENVIRONMENT)
    batch = "with op.batch_alter_table('cup') as cup: "
    steps = [
        ("op.create_table('cup', sa.Column('size', sa.Integer))", "op.drop_table('cup')"),
        (
            f"{batch}cup.alter_column('size', type_=sa.String(9), nullable=False)",
            f"{batch}cup.alter_column('size', type_=sa.Integer)",
        ),
        ("op.create_index('by_size', 'cup', ['size'])", "op.drop_index('by_size')"),
    ]
    for number, (upgrade, downgrade) in enumerate(steps):
        before = str(number - 1) if number else None
        code = REVISION.format(revision=str(number), before=before, upgrade=upgrade, downgrade=downgrade)
        (versions / f"r{number}.py").write_text(code)
    config = Config()
    config.set_main_option("script_location", str(tmp_path))
    config.set_main_option("path_separator", "os")
    config.set_main_option("url", url)
    engine = create_engine(url)
    command.upgrade(config, "head")
    (size,) = inspect(engine).get_columns("cup")
    assert (str(size["type"]), size["nullable"]) == ("VARCHAR(9)", False)
    assert [index["name"] for index in inspect(engine).get_indexes("cup")] == ["by_size"]
    command.downgrade(config, "base")
    assert inspect(engine).get_table_names() == ["alembic_version"]
    engine.dispose()
