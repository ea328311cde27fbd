"""The status page of a real server in a real browser, and the login for keys and rows."""

from __future__ import annotations

import json
import os
import re
import select
import subprocess
import sys
import uuid
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.pb.auth_pb2 import Permission
from dqlite_py.pb.rpc_pb2 import AuthRoleGrantPermissionRequest
from harness import REPOSITORY
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import TOKEN, Options
from tests.kit.clients.scraping import page
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.server.status.chromium import CHROMIUM, Chromium
from tests.server.status.fake_reports import cluster_overview
from tests.server.status.page_checks import CONTRAST, MARKUP, PICTURES, SCREENSHOTS, request_json, submit_login

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def server() -> Iterator[ServerProcess]:
    options = Options(extra=(f"--name={MARKUP}", f"--cluster-name=edge {MARKUP}", "--bcrypt-cost=4"))
    with Cluster(size=1, options=options) as cluster:
        (member,) = cluster.start().members
        member.client.put(MARKUP.encode(), MARKUP.encode())
        member.client.put(b"\xff\0", b"a key that is no text")
        member.client.put(b"app/pod", b"k8s\0\x01Pod")
        member.client.put(b"app/large", b"\xc3\xa4" * 100_000)
        for number in range(60):
            member.client.put(b"many/%02d" % number, b'{"n": 1}')
        yield member


@pytest.mark.core
def test_the_status_page_coexists_with_the_other_pages_of_the_port(server: ServerProcess) -> None:
    for path in ("/", "/status", "/metrics", "/health", "/livez", "/readyz", "/version"):
        assert page(server, path)[0] == 200, path
    for path in ("/none", "/status/none", "/status/data/none", "/status/../report.py"):
        assert page(server, path)[0] == 404, path


def show_overview(browser: Chromium, overview: Mapping[str, Any]) -> None:
    """Make the open status page render ``overview`` instead of the server's own."""
    marked = {**overview, "seen_by": uuid.uuid4().hex[:8]}
    browser.run(f"window.fetch = async () => new Response({json.dumps(json.dumps(marked))})")
    browser.run("document.dispatchEvent(new Event('visibilitychange'))")
    browser.wait(f"document.body.innerText.includes('{marked['seen_by']}')")


def check_plots_and_findings(browser: Chromium) -> None:
    """Check the axes for histories of several lengths, and that findings are rendered as text."""
    overview = cluster_overview(trouble=True)
    overview["findings"][0]["what"] = overview["findings"][0]["remedy"] = f"`{MARKUP}`"
    for samples, unit, labels in (
        ([3], "entries/s", "4 entries/s|2 entries/s|0|-2 min|-1 min|now"),
        ([3 << 20] * 20, "bytes", "4 MiB|2 MiB|0|-10 min|-5 min|now"),
        ([900 << 20] * 240, "bytes", "1 GiB|512 MiB|0|-60 min|-30 min|now"),
        ([], "", ""),
    ):
        tile = overview["figures"][0] | {"hour": [None] * (240 - len(samples)) + samples, "unit": unit}
        show_overview(browser, overview | {"figures": [tile]})
        shown = browser.run("[...document.querySelectorAll('[class$=axis] span')].map((one) => one.innerText)")
        assert "|".join(shown).replace("\N{MINUS SIGN}", "-") == labels
    assert browser.run("document.querySelector('.findings h2').innerText") == f"`{MARKUP}`"
    assert browser.run("document.images.length") == 0


@pytest.mark.requires(CHROMIUM)
def test_user_data_is_rendered_as_text_and_never_as_markup(server: ServerProcess) -> None:
    url = f"http://127.0.0.1:{server.address.metrics_port}/"
    with dqlite_py.connect(f"dqlite://{server.address.client}/accounts?create=true") as connection:
        connection.execute(f'CREATE TABLE "{MARKUP}" ("{MARKUP}" TEXT)')
        connection.execute(f'INSERT INTO "{MARKUP}" VALUES (?)', (MARKUP,))
    with Chromium() as browser:
        browser.set_viewport()
        browser.visit(url)
        browser.wait("document.querySelector('.tile')")
        assert f"Leader: {MARKUP}" in browser.text()
        assert browser.run("document.images.length") == 0
        assert f"edge {MARKUP} · ID {server.client.status().header.cluster_id:x}" in browser.text()
        assert f"edge {MARKUP} · dqlite-py" in browser.run("document.title")
        assert "Authentication\n\nDisabled" in browser.text()
        assert browser.run(CONTRAST) >= 4.5
        check_plots_and_findings(browser)
        assert browser.run(CONTRAST) >= 4.5
        browser.set_viewport(width=360, height=700, dark=True)
        assert browser.run("document.documentElement.scrollWidth") == 360
        assert browser.run(CONTRAST) >= 4.5

        refusal = 'new Response(\'{"error": "call it by its address"}\', {status: 403})'
        browser.run(f"window.fetch = async () => {refusal}")
        browser.run("document.dispatchEvent(new Event('visibilitychange'))")
        browser.wait("document.body.innerText.includes('call it by its address.')")

        browser.visit(f"{url}status/data.html")
        submit_login(browser, password=TOKEN)
        browser.wait("document.querySelector('table')")
        assert browser.text().count(MARKUP) == 2  # a key and its value
        browser.run(f"location.hash = new URLSearchParams({json.dumps({'key': 't' + MARKUP})})")
        browser.wait("document.querySelector('pre')")
        assert browser.text().count(MARKUP) == 2
        where = {"database": "accounts", "table": MARKUP}
        browser.run(f"location.hash = new URLSearchParams({json.dumps(where)})")
        browser.wait("document.querySelector('td')")
        assert browser.text().count(MARKUP) == 3  # a table, its column and a value
        assert browser.run(CONTRAST) >= 4.5
        assert browser.run("document.documentElement.scrollWidth") == 360
        assert browser.run("document.images.length") == 0
    assert browser.errors == []
    assert [one for one in browser.requests if not one.startswith(url)] == []


@pytest.mark.requires(SCREENSHOTS, CHROMIUM)
def test_regenerate_the_screenshots_of_the_manual(server: ServerProcess) -> None:
    """Uses fake reports, so that the screenshots have an hour of history and are reproducible."""
    url = f"http://127.0.0.1:{server.address.metrics_port}/"
    for pod in ("cache-0", "shop-0", "shop-1", "shop-2"):
        about = {"kind": "Pod", "metadata": {"name": pod, "namespace": "default"}}
        server.client.put(f"/registry/pods/default/{pod}".encode(), json.dumps(about).encode())
    PICTURES.mkdir(exist_ok=True)
    with Chromium() as browser:
        for name, trouble, look in (
            ("status", False, {"width": 1200}),
            ("status-trouble", True, {"width": 1200, "dark": True}),
            ("status-phone", False, {"width": 390, "dark": True}),
        ):
            posed = json.dumps(json.dumps(cluster_overview(trouble=trouble)))
            instead = f"path === '/status/now' ? Promise.resolve(new Response({posed})) : realFetch(path)"
            script = f"const realFetch = window.fetch; window.fetch = (path) => {instead}"
            added = browser.call("Page.addScriptToEvaluateOnNewDocument", source=script)
            browser.set_viewport(**look)
            browser.visit(url)
            browser.wait("document.querySelector('.tile')")
            (PICTURES / f"{name}.png").write_bytes(browser.screenshot())
            browser.call("Page.removeScriptToEvaluateOnNewDocument", **added)
        _, session = request_json(server, "login", body={"name": "", "password": TOKEN})
        browser.set_viewport(width=1200, height=520)
        browser.visit(f"{url}status/data.html")
        browser.wait("document.querySelector('input')")
        browser.run(f"sessionStorage.setItem('dqlite-py login', {json.dumps(session['login'])})")
        browser.run("location.hash = 'prefix=/registry/'")
        browser.wait("document.querySelector('table')")
        (PICTURES / "keys.png").write_bytes(browser.screenshot())


def test_top_runs_until_q_is_pressed(server: ServerProcess) -> None:
    ours, theirs = os.openpty()
    command = [sys.executable, "-m", "dqlite_py", "top", "--endpoints", server.address.client]
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, cwd=REPOSITORY) as top:
        os.close(theirs)
        shown = b""
        while b"Last snapshot" not in shown:
            shown += os.read(ours, 1 << 16)
        os.write(ours, b"q")
        with suppress(OSError):  # Linux reports the end of a terminal's output as EIO
            while select.select([ours], [], [], 60)[0] and (more := os.read(ours, 1 << 16)):
                shown += more
        assert top.wait(30) == 0
    os.close(ours)
    assert MARKUP.encode() in shown
    assert shown.endswith(b"\x1b[?25h\x1b[?1049l")  # the screen is restored


def test_the_data_browser_requires_a_login_with_the_cluster_token(server: ServerProcess) -> None:
    assert request_json(server, "login") == (200, {"users": False, "closed": ""})
    for what in ("databases", "tables", "rows", "cell", "keys", "value"):
        assert request_json(server, f"data/{what}")[0] == 401
        # The cluster token is not a session id.
        assert request_json(server, f"data/{what}", TOKEN)[0] == 401
    for wrong in ("", "x", "not-the-token"):
        assert request_json(server, "login", body={"name": "", "password": wrong})[0] == 401
    for bad in ([], b"[" * 60_000, b"\xff", {"name": "\ud800", "password": "x"}):
        assert request_json(server, "login", body=bad)[0] == 400
    led_here = {"origin": "http://elsewhere.example", "host": "elsewhere.example"}
    assert request_json(server, "login", body={"name": "", "password": TOKEN}, more=led_here)[0] == 403
    browser = {"accept-language": "en"}
    assert request_json(server, "now", more=browser | {"host": "elsewhere.example"})[0] == 403
    assert request_json(server, "now", more=led_here)[0] == 403
    assert request_json(server, "now", more=browser)[0] == 200
    assert request_json(server, "now", more={"host": "elsewhere.example"})[0] == 200  # not a browser
    _, session = request_json(server, "login", body={"name": "", "password": TOKEN})
    login = session["login"]

    _, shown = request_json(server, "data/keys", login, prefix="many/")
    assert [one["key"] for one in shown["keys"]][-1] == ["text", "many/49", 0, 7, 7]
    _, shown = request_json(server, "data/keys", login, prefix="many/", **{"from": shown["next"]})
    assert (len(shown["keys"]), shown["previous"], shown["next"]) == (10, "tmany/00", None)
    _, shown = request_json(server, "data/keys", login, **{"from": "tmany/58"})
    assert [one["id"] for one in shown["keys"]] == ["tmany/58", "tmany/59", "xff00"]
    _, shown = request_json(server, "data/keys", login, prefix="many/", **{"from": "xff01"})
    assert (shown["keys"], shown["skipped"], shown["total"]) == ([], 60, 60)
    _, shown = request_json(server, "data/keys", login, prefix="app/")
    large, pod = shown["keys"]
    assert pod["value"] == ["text", "k8s\0\x01Pod", 0, 8, 8]
    assert large["value"] == ["text", "ä" * 100, 0, 200, 200_000]
    _, found = request_json(server, "data/value", login, key="tapp/large")
    assert found["value"] == ["text", "ä" * (1 << 15), 0, 1 << 16, 200_000]
    assert request_json(server, "data/value", login, key="tnone")[0] == 404
    assert request_json(server, "data/value", login, key="xzz")[0] == 400
    assert request_json(server, "data/rows", login, database="none", table="x")[0] == 404
    assert request_json(server, "data/rows", login, database="none", table="x", skip="-1")[0] == 400


def test_the_columns_of_a_very_wide_table_are_truncated(server: ServerProcess) -> None:
    columns = ", ".join(f"c{number}" for number in range(700))
    with dqlite_py.connect(f"dqlite://{server.address.client}/wide?create=true") as connection:
        connection.execute(f"CREATE TABLE wide ({columns})")
        connection.execute("INSERT INTO wide (c0, c599) VALUES (1, 'last')")
    _, session = request_json(server, "login", body={"name": "", "password": TOKEN})
    status, shown = request_json(server, "data/rows", session["login"], database="wide", table="wide")
    assert (status, len(shown["columns"]), shown["of"]) == (200, 600, 700)
    assert [shown["rows"][0]["cells"][at][:2] for at in (0, 599)] == [["integer", "1"], ["text", "last"]]


def notes_of_healthy_status(capsys, *options: str) -> str:
    """Wait until ``status`` succeeds. On a busy machine, a member may report a slow disk or too little CPU time."""

    def is_healthy() -> bool:
        capsys.readouterr()
        return main(["status", *options]) == 0

    eventually(is_healthy, "status succeeds")
    return capsys.readouterr().err


def test_a_full_database_is_reported_until_the_remedy_is_applied(server: ServerProcess, capsys) -> None:
    endpoint = f"--endpoints={server.address.client}"
    with dqlite_py.connect(f"dqlite://{server.address.client}/tenant?create=true", autocommit=True) as connection:
        connection.execute("CREATE TABLE item AS SELECT zeroblob(200000)")
        assert main(["sql", endpoint, "-c", ".quota tenant 100000"]) == 0
        assert "tenant (" in notes_of_healthy_status(capsys, "--cluster", endpoint)
        eventually(
            lambda: [".quota" in one["remedy"] for one in request_json(server, "now")[1]["findings"]] == [True],
            "the page reports it, and nothing else",
        )
        assert "tenant" not in page(server, "/status/now")[1]
        connection.execute("DELETE FROM item")
        connection.execute("VACUUM")
    assert notes_of_healthy_status(capsys, endpoint) == ""


def test_users_see_only_the_keys_that_they_may_read(server: ServerProcess, capsys) -> None:
    """Must be the last test in this module, because it enables authentication."""
    _, session = request_json(server, "login", body={"name": "", "password": TOKEN})
    endpoint = f"--endpoints={server.address.client}"
    assert main(["sql", endpoint, "-c", ".create secret", "-c", ".quota secret 1"]) == 0
    with UserClient(server.address.client) as users:
        root = enable_auth_with_users(users)
        for key, end in ((b"many/02", b"many/30"), (b"many/31", b""), (b"many/33", b"\0")):
            users.call(AuthRoleGrantPermissionRequest(name="as", perm=Permission(key=key, range_end=end)), root)
    assert request_json(server, "login") == (200, {"users": True, "closed": ""})
    assert request_json(server, "data/keys", session["login"])[0] == 401
    assert request_json(server, "login", body={"name": "", "password": TOKEN})[0] == 400
    status, session = request_json(server, "login", body={"name": "alice", "password": "wonder"})
    assert status == 200, session
    _, shown = request_json(server, "data/keys", session["login"])
    _, second = request_json(server, "data/keys", session["login"], **{"from": shown["next"]})
    many = [f"tmany/{number:02}" for number in range(2, 60) if number not in (30, 32)]
    assert [one["id"] for one in shown["keys"] + second["keys"]] == ["tapp/large", "tapp/pod", *many, "xff00"]
    assert (shown["total"], second["total"], second["skipped"], second["previous"]) == (59, 59, 50, "tapp/large")
    assert request_json(server, "data/value", session["login"], key="tmany/01")[0] == 404
    assert request_json(server, "data/databases", session["login"])[1]["databases"] == []
    eventually(lambda: request_json(server, "now")[1]["auth_enabled"], "the page shows authentication")
    for command in ("status", "top"):
        capsys.readouterr()
        assert main([command, endpoint, "--user=alice:wonder"]) == 0
        printed = "".join(capsys.readouterr())
        assert re.search(r"Authentication\W+enabled", printed, re.IGNORECASE)
        assert ".quota" in printed
        assert "secret" not in printed
