"""A file that exceeds the size of a transaction is committed in parts."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import pytest

import dqlite_py
from dqlite_py.admin.remote.endpoints import ClientTlsOptions, driver_settings, parse_endpoints
from dqlite_py.cli.shell.file_commands import import_csv
from dqlite_py.cli.shell.formats import OUTPUT_MODES
from dqlite_py.cli.shell.sql_file import run_sql_file
from dqlite_py.cli.shell.state import SqlShell
from dqlite_py.server import server
from tests.kit.single_member import SingleMember

pytestmark = pytest.mark.ci

LIMIT_BYTES = 1 << 20
INSERT = f"INSERT INTO item VALUES (randomblob({LIMIT_BYTES // 3}));\n"
TRANSACTION = f"BEGIN;\n{INSERT}COMMIT;\n"


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    limits = partial(server.ReplicaLimits, max_entry_frames_bytes=LIMIT_BYTES, max_transaction_frames_bytes=LIMIT_BYTES)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server, "ReplicaLimits", limits)
        with SingleMember(tmp_path_factory.mktemp("member")) as started:
            yield started


@pytest.fixture
def shell(member):
    targets = parse_endpoints(member.http_url, ClientTlsOptions())
    settings = driver_settings(map(str, targets), database="large", create=True, timeout_s=30)
    with closing(SqlShell(settings, targets, OUTPUT_MODES["csv"], interactive=False)) as opened:
        opened.connection.executescript("DROP TABLE IF EXISTS item; CREATE TABLE item (value)")
        yield opened


def count(shell, table="item"):
    return shell.connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


def read(shell, directory, content):
    (directory / "large.sql").write_text(content)
    run_sql_file(shell, str(directory / "large.sql"))


@pytest.mark.parametrize("transactions", [4, 60])
def test_each_transaction_of_a_large_file_runs_once(shell, tmp_path, transactions):
    read(shell, tmp_path, INSERT + TRANSACTION * transactions)
    assert count(shell) == 1 + transactions


@pytest.mark.core
def test_an_error_in_a_split_file_names_the_first_line_that_was_not_committed(shell, tmp_path):
    with pytest.raises(dqlite_py.OperationalError, match="before line 181"):
        read(shell, tmp_path, f"{TRANSACTION * 60}BEGIN;\n{INSERT}")
    assert count(shell) == 60


@pytest.mark.parametrize(
    "content",
    [INSERT * 5, f"BEGIN;\n{INSERT * 5}COMMIT;\n", f"{TRANSACTION}INSERT INTO item VALUES (zeroblob(1 << 30));"],
    ids=["no transaction", "one transaction", "one large value"],
)
def test_a_file_that_parts_cannot_help_changes_nothing(shell, tmp_path, content):
    with pytest.raises(dqlite_py.OperationalError):
        read(shell, tmp_path, content)
    assert count(shell) == 0


def test_the_statements_before_an_oversized_first_transaction_are_not_committed(shell, tmp_path):
    shell.connection.execute(INSERT)
    with pytest.raises(dqlite_py.OperationalError, match="The file changed nothing"):
        read(shell, tmp_path, f"DROP TABLE item;\nBEGIN;\nCREATE TABLE item (value);\n{INSERT * 5}COMMIT;\n")
    assert count(shell) == 1


def test_a_file_in_an_open_transaction_is_never_split(shell, tmp_path):
    shell.connection.execute("BEGIN")
    with pytest.raises(dqlite_py.OperationalError):
        read(shell, tmp_path, TRANSACTION * 60)
    shell.connection.rollback()
    assert count(shell) == 0


def test_each_row_of_a_large_csv_file_is_imported_once(shell, tmp_path):
    (tmp_path / "large.csv").write_text("value\n" + f"{'x' * 300}\n" * 7000)
    import_csv(shell, str(tmp_path / "large.csv"), "fresh")
    assert count(shell, "fresh") == 7000
