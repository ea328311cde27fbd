"""The data browser shows exactly what is stored, in a real browser."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from contextlib import closing
from urllib.parse import urlencode

import pytest

import dqlite_py
from harness.processes import Cluster, ServerProcess
from harness.products import TOKEN, Options
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.server.status.chromium import CHROMIUM, Chromium
from tests.server.status.page_checks import CONTRAST, MARKUP, request_json, submit_login

pytestmark = [pytest.mark.process, pytest.mark.requires(CHROMIUM)]

# Lists the cells whose text is clipped, or is wider than the part of the table that can be seen at once.
UNREADABLE_CELLS = """[...document.querySelectorAll('td')].filter((cell) =>
  cell.offsetWidth > cell.closest('.scroll').clientWidth ||
  [cell, ...cell.querySelectorAll('*')].some((one) => getComputedStyle(one).overflow !== 'visible')
).map((cell) => cell.innerText)"""


@pytest.fixture(scope="module")
def server() -> Iterator[ServerProcess]:
    with Cluster(size=1) as cluster:
        yield cluster.start().members[0]


@pytest.fixture(scope="module")
def session(server: ServerProcess) -> Iterator[Chromium]:
    with Chromium() as browser:
        log_in(browser, server, password=TOKEN)
        yield browser


@pytest.fixture
def browser(session: Chromium) -> Iterator[Chromium]:
    session.set_viewport()
    yield session
    assert session.run("document.images.length") == 0
    assert [error for error in session.errors if not error.startswith("Failed to load resource")] == []


def log_in(browser: Chromium, server: ServerProcess, **fields: str) -> None:
    browser.visit(f"http://127.0.0.1:{server.address.metrics_port}/status/data.html")
    submit_login(browser, **fields)
    browser.wait("document.querySelector('.search')")


def act(browser: Chromium, script: str) -> None:
    """Run a script, and wait until the page has replaced its view."""
    browser.run(f"document.querySelector('#shown').append(window.oldView = document.createElement('p')); {script}")
    browser.wait("!oldView.isConnected && !document.body.innerText.includes('Counting keys')")


def go(browser: Chromium, **where: str) -> None:
    act(browser, f"location.hash = {json.dumps(urlencode(where))}")


def click(browser: Chromium, selector: str) -> None:
    act(browser, f"document.querySelector({json.dumps(selector)}).click()")


def search(browser: Chromium, prefix: str) -> None:
    browser.run(f"document.querySelector('.search input').value = {json.dumps(prefix)}")
    click(browser, ".search button")


def texts(browser: Chromium, selector: str) -> list[str]:
    return list(browser.run(f"[...document.querySelectorAll({json.dumps(selector)})].map((one) => one.innerText)"))


def shown_value(browser: Chromium, form: str = "") -> str:
    if form:
        buttons = "[...document.querySelectorAll('.forms button')]"
        browser.run(f"{buttons}.find((one) => one.innerText === {json.dumps(form)}).click()")
    return str(browser.run("document.querySelector('pre').textContent"))


def appearances(browser: Chromium, selector: str) -> list[str]:
    """Return a screenshot of each selected element. They are taken at one place, so equal looks give equal bytes."""
    browser.run(f"window.samples = [...document.querySelectorAll({json.dumps(selector)})]; null")
    shots = []
    for index in range(browser.run("samples.length")):
        browser.run(f"document.body.replaceChildren(samples[{index}])")
        clip = {"x": 0, "y": 0, "width": 400, "height": 60, "scale": 1}
        shots.append(browser.call("Page.captureScreenshot", clip=clip)["data"])
    browser.call("Page.reload")
    browser.wait("document.querySelector('table')")
    return shots


def connect(server: ServerProcess, database: str) -> closing[dqlite_py.Connection]:
    return closing(dqlite_py.connect(f"dqlite://{server.address.client}/{database}?create=true", autocommit=True))


def test_a_value_is_shown_as_its_stored_text(server: ServerProcess, browser: Chromium) -> None:
    document = r'{"b":1.10,"2":[1234567890123456789,1e2,{}],"b":"\u00e9,\" [x]"}'
    for value in ("1.10", "1234567890123456789", f" two  spaces\n\t{MARKUP}\n", document):
        server.client.put(b"exact", value.encode())
        go(browser, prefix="exact")
        click(browser, "td a")
        assert shown_value(browser) == value
    assert shown_value(browser, "Indented JSON").splitlines() == [
        *("{", '  "b": 1.10,', '  "2": [', "    1234567890123456789,", "    1e2,", "    {}", "  ],"),
        *(r'  "b": "\u00e9,\" [x]"', "}"),
    ]


def test_a_search_finds_keys_that_are_not_utf8(server: ServerProcess, browser: Chromium) -> None:
    endings = [b"a", b"a\xff", b"b", b"\x80", b"\xc3", "é".encode(), b"\xe2\x82", b"\xf5", b"\xfe", b"\xff"]
    for key in (b"/idx.\xff", b"/idx0\xff", *(b"/idx/" + ending for ending in endings)):
        server.client.put(key, key)
    go(browser, prefix="none")
    search(browser, "/idx/")
    assert texts(browser, "td:first-child") == [f"/idx/{one.decode(errors='backslashreplace')}" for one in endings]
    click(browser, "tr:last-child td a")
    assert "2f 69 64 78 2f ff" in shown_value(browser, "Hex")


@pytest.mark.parametrize("width", [1200, 390])
def test_each_cell_can_be_read_in_full(server: ServerProcess, browser: Chromium, width: int) -> None:
    row = [*["2027-01-08 16:01:52.123456+00:00", str(uuid.UUID(int=width))] * 5, MARKUP * 5, "€" * 30_000]
    with connect(server, f"wide{width}") as connection:
        connection.execute(f"CREATE TABLE t ({', '.join(f'c{number}' for number in range(12))})")
        connection.execute(f"INSERT INTO t VALUES ({', '.join('?' * 12)})", row)
    key = f"/wide{width}/{row[1] * 4}"
    server.client.put(key.encode(), row[10].encode())
    browser.set_viewport(width=width, dark=width == 390)
    for where, expected in (
        ({"prefix": f"/wide{width}/"}, [key, row[10]]),
        ({"database": f"wide{width}", "table": "t"}, row[:11]),
    ):
        go(browser, **where)
        assert texts(browser, "td")[:-1] == expected
        assert browser.run(UNREADABLE_CELLS) == []
        assert browser.run("document.documentElement.scrollWidth") == width
        assert browser.run(CONTRAST) >= 4.5
    click(browser, "td:last-child a")
    first_part = shown_value(browser)
    click(browser, "[rel=next]")
    assert first_part + shown_value(browser) == row[11]
    assert browser.run("document.documentElement.scrollWidth") == width
    click(browser, "[rel=prev]")
    assert shown_value(browser) == first_part


def test_different_bytes_look_different(server: ServerProcess, browser: Chromium) -> None:
    samples = [b"a\x01", b"a\x02", b"a\xfe", b"a\xff", rb"a\xff", b"a", b"a ", b"a  ", b" a", b"a b", b"a  b", b"a\n"]
    samples += [text.encode() for text in ("a\xa0b", "a\u200b", "é", "e\u0301", "empty")]
    for sample in samples:
        server.client.put(b"looks/" + sample, sample)
    go(browser, prefix="looks/")
    assert browser.run(CONTRAST) >= 4.5
    shots = appearances(browser, "td:not(:last-child) a > *")
    assert len(set(shots)) == len(shots) == 2 * len(samples)

    literals = ["x'61'", "'x''61'''", "'a'", "CAST(x'61ff' AS TEXT)", "x'61ff'", "x'61fe'", "1", "'1'", "1.0", "NULL"]
    literals += ["'NULL'", "''", "x''", "'empty'", "'a b'", "'a  b'", "9007199254740993", "9007199254740992"]
    with connect(server, "looks") as connection:
        connection.execute("CREATE TABLE t (v)")
        connection.execute(f"INSERT INTO t VALUES ({'), ('.join(literals)}), (1)")
    go(browser, database="looks", table="t")
    *shots, repeated = appearances(browser, "td a > *")
    assert len(set(shots)) == len(literals)
    assert repeated == shots[literals.index("1")]


def test_usage_names_the_largest_group(server: ServerProcess, browser: Chromium) -> None:
    for prefix, count in ((b"session:", 30), (b"/blobs/", 20)):
        for number in range(count):
            server.client.put(b"%s%d" % (prefix, number), bytes(100_000))
    go(browser, usage="")
    assert "The largest consumer is session:," in browser.text()
    assert texts(browser, ".usage a")[:2] == ["session:", "/blobs/"]
    click(browser, ".usage a")
    assert "session:10" in browser.text()
    click(browser, ".back")
    assert "/blobs/" in browser.text()


def test_a_repeated_search_or_click_reads_again(server: ServerProcess, browser: Chromium) -> None:
    go(browser, prefix="none/")
    search(browser, "/late key/")
    assert texts(browser, "td") == []
    server.client.put(b"/late key/1", b"")
    search(browser, "/late key/")
    assert texts(browser, "td:first-child") == ["/late key/1"]
    go(browser, prefix="")
    server.client.put(b"!first", b"")
    click(browser, "#places a")
    assert texts(browser, "td")[0] == "!first"


def test_lists_have_a_position_and_links_back(server: ServerProcess, browser: Chromium) -> None:
    with connect(server, "paged") as connection:
        connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, v)")
        connection.executemany("INSERT INTO t (n) VALUES (?)", [(number,) for number in range(110)])
    for number in range(110):
        server.client.put(b"paged/%03d" % number, b"%d" % number)
    for where, second_page in (
        ({"prefix": "paged/"}, "Keys 51\u2013100 of 110"),
        ({"database": "paged", "table": "t"}, "Rows 51\u2013100"),
    ):
        go(browser, **where)
        assert texts(browser, "[rel=prev]") == []
        click(browser, "[rel=next]")
        click(browser, "[rel=next]")
        assert ("101\u2013110 of 110" in browser.text(), texts(browser, "[rel=next]")) == (True, [])
        click(browser, "[rel=prev]")
        click(browser, "td a")
        assert shown_value(browser) == "50"
        click(browser, ".back")
        assert texts(browser, ".pager span")[0] == second_page


def test_a_cell_never_opens_the_value_of_another_row(server: ServerProcess, browser: Chromium) -> None:
    with connect(server, "moving") as connection:
        connection.execute("CREATE TABLE t (n PRIMARY KEY, v) WITHOUT ROWID")
        connection.execute("INSERT INTO t VALUES (1, 'old'), (2, 'other')")
        go(browser, database="moving", table="t")
        connection.execute("UPDATE t SET v = 'new' WHERE n = 1")
        click(browser, "td:last-child a")
        assert shown_value(browser) == "new"
        click(browser, ".back")
        connection.execute("DELETE FROM t WHERE n = 1")
    click(browser, "td:last-child a")
    assert (len(texts(browser, ".refused")), texts(browser, "pre")) == (1, [])
    click(browser, ".back")
    assert texts(browser, "td") == ["2", "other"]


def test_errors_have_plain_words(browser: Chromium) -> None:
    for where, subject in (({"key": "tnone"}, "key"), ({"database": "none"}, "database")):
        go(browser, **where)
        (message,) = texts(browser, ".refused")
        assert (subject in message, ":" in message) == (True, False)
    browser.call("Network.setBlockedURLs", urls=["*/status/data/*"])
    go(browser, prefix="offline")
    browser.call("Network.setBlockedURLs", urls=[])
    assert "server" in texts(browser, ".refused")[0]


@pytest.mark.parametrize("has_users", [False, True])
def test_without_a_quorum_local_data_is_shown_as_stale(has_users: bool) -> None:
    with Cluster(size=3, options=Options(extra=("--bcrypt-cost=4",))) as cluster, Chromium() as browser:
        survivor, *others = cluster.start().members
        for key in (b"app/mine", b"private"):
            survivor.client.put(key, b"value")
        with connect(survivor, "shop") as connection:
            connection.execute("CREATE TABLE t AS SELECT 'lamp'")
        if has_users:
            with UserClient(survivor.address.client) as users:
                enable_auth_with_users(users)
            log_in(browser, survivor, name="alice", password="wonder")
            assert texts(browser, ".notice") == []
        for other in others:
            other.kill()
        if not has_users:
            assert request_json(survivor, "login", body={"name": "", "password": "wrong"})[0] == 401
            log_in(browser, survivor, password=TOKEN)
        assert request_json(survivor, "data/keys")[0] == 401

        for where in ({"usage": ""}, {"prefix": ""}):
            go(browser, **where)
            assert "stale" in texts(browser, ".notice")[0]
            assert ("app/" in browser.text(), "private" in browser.text()) == (True, not has_users)
        assert ("shop" in browser.text()) is not has_users
        go(browser, key="tprivate")
        assert texts(browser, "pre") == ([] if has_users else ["value"])
        go(browser, database="shop", table="t")
        assert texts(browser, "td") == ([] if has_users else ["lamp"])
        if has_users:  # a password may have been changed, so a new login needs a quorum
            status, response = request_json(survivor, "login", body={"name": "alice", "password": "wonder"})
            assert (status, "etcdserver" in response["error"]) == (503, False)
