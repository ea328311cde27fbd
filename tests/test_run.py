"""Which tests are run for a change, and which are left out while nothing changed."""

from __future__ import annotations

from tests.run import affected_tests, tool_digests

SOURCES = {
    "dqlite_py/__main__.py": "from dqlite_py.server import start",
    "dqlite_py/kv/store.py": "",
    "dqlite_py/server.py": "import dqlite_py.kv.store",
    "harness/client.py": "",
    "tests/api/test_put.py": "from dqlite_py.kv import store",
    "tests/jepsen/test_client.py": "from jepsen import client",
    "harness/products.py": "",
    "tests/kit/shop.py": "from dqlite_py.kv.store import Store",
    "tests/kv/test_shop.py": "from tests.kit.shop import Shop",
    "tests/server/test_start.py": "from tests.kit import products\nPAGE = 'flags.md'",
}


def test_the_nearest_tests_of_a_change_come_first() -> None:
    assert affected_tests(["dqlite_py/kv/store.py"], SOURCES) == [
        "tests/kv/test_shop.py",  # of the same package
        "tests/api/test_put.py",
        "tests/server/test_start.py",  # through a process
    ]
    assert affected_tests(["tests/api/test_put.py"], SOURCES) == ["tests/api/test_put.py"]
    assert affected_tests(["docs/flags.md"], SOURCES) == ["tests/server/test_start.py"]
    assert affected_tests(["tests/kv/data.gz"], SOURCES) == ["tests/kv/test_shop.py"]
    assert affected_tests(["LICENSE"], SOURCES) == []


def test_a_tool_has_changed_if_anything_that_it_imports_has() -> None:
    before = tool_digests(SOURCES)
    assert tool_digests(SOURCES | {"dqlite_py/kv/store.py": "x = 1"}) == before
    after = tool_digests(SOURCES | {"harness/client.py": "x = 1"})
    assert after["jepsen"] != before["jepsen"]
    assert after["bench"] == before["bench"]
