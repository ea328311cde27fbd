"""Migration tools produce the same schema and rows as on a local file."""

from __future__ import annotations

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, run
from tests.interop.migrations.comparison import Target, compare_ten_changes, populate, succeeds
from tests.interop.migrations.schemas import CHANGES, VIOLATED_KEY, VIOLATED_NOT_NULL
from tests.interop.migrations.tools import (
    PROGRAM,
    Atlas,
    DrizzleMigrate,
    DrizzlePush,
    Goose,
    GooseWithPragmas,
    Gorm,
    Prisma,
)
from tests.kit.clients.users import add_user, grant_role
from tests.kit.requirements import require_module

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.timeout(3600)]


def alembic(target):
    require_module("alembic")
    from tests.interop.migrations.alembic_tool import Alembic

    return Alembic(target)


TOOLS = [DrizzleMigrate, DrizzlePush, Prisma, Gorm, Goose, GooseWithPragmas, Atlas, alembic]
# Without a transaction, the copy of a table stays behind. On a file, foreign keys are off while its rows are copied.
LEFTOVERS = {DrizzlePush: "__new_purchase", GooseWithPragmas: "new_purchase"}


@pytest.mark.parametrize("kind", TOOLS)
def test_a_tool_changes_a_populated_schema_as_on_a_file(targets, kind):
    compare_ten_changes(*map(kind, targets))


@pytest.mark.parametrize("kind", TOOLS)
def test_a_violated_not_null_constraint_fails_as_on_a_file(targets, kind):
    remote, local = map(kind, targets)
    populate(remote, local)
    before = remote.target.content()
    assert [succeeds(tool, VIOLATED_NOT_NULL) for tool in (remote, local)] == [False, False]
    assert remote.target.content().rows == before.rows
    assert remote.target.content() in (before, local.target.content())


@pytest.mark.parametrize("kind", TOOLS)
def test_a_violated_foreign_key_is_added_as_on_a_file_or_changes_no_table(targets, kind):
    remote, local = map(kind, targets)
    populate(remote, local)
    before = remote.target.content()
    if succeeds(remote, VIOLATED_KEY):
        local.migrate(VIOLATED_KEY)
        assert remote.target.content() == local.target.content() != before
        return
    if kind in LEFTOVERS:
        assert remote.target.query(f"SELECT * FROM {LEFTOVERS[kind]}") == [[]]
        remote.target.run_script(f"DROP TABLE {LEFTOVERS[kind]}")
    assert remote.target.content() == before


def test_the_settings_for_drizzle_pass_a_bearer_token(tmp_path):
    with Cluster(size=1) as cluster:
        (address,) = cluster.start().endpoints
        tool = DrizzleMigrate(Target(tmp_path, address, "shop"))
        tool.target.connect().close()
        for request in (add_user("root", "SECRET"), grant_role("root", "root"), rpc.AuthEnableRequest()):
            cluster.members[0].client.call(request)
        assert not succeeds(tool, CHANGES[0])
        issued = run([*PROGRAM, "bearer-token", "issue", "root", "--endpoints", address, "--user", "root:SECRET"])
        tool.environment["DATABASE_TOKEN"] = issued.stdout.strip()
        tool.migrate(CHANGES[0])
        assert Target(tmp_path, f"root:SECRET@{address}", "shop").query("SELECT * FROM customer") == [[]]
