"""sqlite-utils, which takes a connection in place of a path."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.kit.requirements import require_module

sqlite_utils = require_module("sqlite_utils")

import dqlite_py  # noqa: E402

pytestmark = pytest.mark.process


def test_documents_become_tables(url: str, steps: Callable[[], Iterator[int]]) -> None:
    db = sqlite_utils.Database(dqlite_py.connect(url))
    for number in steps():
        dogs = [{"id": 2 * number + one, "name": f"dog {one}", "age": number} for one in (0, 1)]
        db["dog"].insert_all(dogs, pk="id")
        db["dog"].upsert({"id": 2 * number, "name": "Cleo", "tags": ["good"]}, pk="id", alter=True)
        db["owner"].insert({"dog_id": 2 * number, "name": f"owner {number}"})
    assert db.table_names() == ["dog", "owner"]
    assert db["dog"].count == 2 * (number + 1)
    ages = db.query("SELECT age FROM dog WHERE name = :name ORDER BY id", {"name": "Cleo"})
    assert [row["age"] for row in ages] == [*range(number + 1)]
    db["dog"].transform(rename={"age": "years"}, types={"name": str}, drop={"tags"})
    db["owner"].add_foreign_key("dog_id", "dog", "id")
    db["owner"].enable_fts(["name"], create_triggers=True)
    assert [row["dog_id"] for row in db["owner"].search("owner 3")] == [6]
    assert db["dog"].columns_dict == {"id": int, "name": str, "years": int}
    db["dog"].convert("name", str.upper)  # it registers a Python function
    assert db["dog"].get(0)["name"] == "CLEO"
    db.close()
