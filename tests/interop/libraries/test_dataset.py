"""dataset, which creates tables from the rows that it is given."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.kit.requirements import require_module

dataset = require_module("dataset")

pytestmark = [pytest.mark.process, pytest.mark.long]


def test_inserted_rows_create_their_table(url: str, steps: Callable[[], Iterator[int]]) -> None:
    db = dataset.connect(url)
    table = db["lamp"]
    for number in steps():
        table.insert_many([{"name": f"lamp {number}", "stock": number}, {"name": "spare"}])
        table.upsert({"name": f"lamp {number}", "price": number / 2}, ["name"])
        with db as transaction:
            transaction["lamp"].delete(name="spare")
    found = [(row["name"], row["stock"], row["price"]) for row in table.find(order_by="id")]
    assert found == [(f"lamp {one}", one, one / 2) for one in range(number + 1)]
    db.close()
