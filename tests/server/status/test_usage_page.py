"""The usage report and the finding about a full quota, in a real browser."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess
from harness.products import Options
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.kit.fakes.single_etcd import op_put
from tests.server.status.chromium import CHROMIUM, Chromium
from tests.server.status.page_checks import (
    CONTRAST,
    MARKUP,
    PICTURES,
    SCREENSHOTS,
    open_session,
    request_json,
    submit_login,
)

pytestmark = pytest.mark.process

BAR_WIDTHS = "[...document.querySelector('.bar').children].map((part) => part.getBoundingClientRect().width)"


@pytest.fixture
def server() -> Iterator[ServerProcess]:
    with Cluster(size=1, options=Options(extra=("--bcrypt-cost=4",))) as cluster:
        yield cluster.start().members[0]


def open_usage(browser: Chromium, url: str, name: str, password: str) -> None:
    browser.visit(f"{url}status/data.html#usage")
    submit_login(browser, name=name, password=password)
    browser.wait("document.querySelector('.bar')")


def read_finding(browser: Chromium, url: str) -> str:
    browser.visit(url)
    browser.wait("document.querySelector('.findings')?.innerText.includes('largest consumer')")
    assert browser.run("document.images.length") == 0
    return browser.text()


@pytest.mark.requires(CHROMIUM)
def test_the_page_shows_each_user_the_readable_keys_as_text(server: ServerProcess) -> None:
    url, shown = f"http://127.0.0.1:{server.address.metrics_port}/", MARKUP + r"\u{202e}"
    for _ in range(4):
        server.client.put(f"/registry/secrets/{MARKUP}\u202e/token".encode(), b"hunter2" * 1000)
    server.client.put(b"app\xff/" + b"long" * 200, b"hunter2")
    server.client.call(rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.NOSPACE))
    assert request_json(server, "data/usage")[0] == 401
    with UserClient(server.address.client) as users:
        enable_auth_with_users(users)
    root = open_session(server, "root", "secret")
    assert request_json(server, "data/usage", "wrong")[0] == 401
    assert request_json(server, "data/usage", root, prefix="not hex")[0] == 400
    assert "hunter2" not in json.dumps(request_json(server, "data/usage", root))
    with Chromium() as browser:
        browser.set_viewport()
        assert "secrets" not in read_finding(browser, url)
        open_usage(browser, url, "root", "secret")
        assert shown in browser.text()
        live, history = browser.run(BAR_WIDTHS)
        assert history / live == pytest.approx(3, rel=0.01)
        for prefix in ("/registry/", "/registry/secrets/", f"/registry/secrets/{shown}/"):
            browser.run("document.querySelector('.usage a').click()")
            browser.wait(f"document.querySelector('h1').innerText.endsWith({json.dumps(prefix)})")
            assert browser.run("document.images.length") == 0
        assert browser.run(CONTRAST) >= 4.5
        assert f"secrets in namespace {MARKUP}" in read_finding(browser, url)

        browser.run("sessionStorage.clear()")
        browser.set_viewport(width=360, height=700, dark=True)
        open_usage(browser, url, "alice", "wonder")
        assert "registry" not in browser.text()
        browser.run("document.querySelector('.usage a').click()")
        browser.wait("document.body.innerText.includes('longlong')")
        assert browser.run("document.documentElement.scrollWidth") == 360
        assert browser.run(CONTRAST) >= 4.5
        finding = read_finding(browser, url)
        assert (r"app\xff/" in finding, "secrets" in finding) == (True, False)
    assert browser.errors == []


@pytest.mark.requires(SCREENSHOTS, CHROMIUM)
def test_regenerate_the_screenshot_of_the_manual(server: ServerProcess) -> None:
    for directory, keys, size_bytes, versions in (
        (b"secrets/shop", 40, 30_000, 1),
        (b"configmaps/monitoring", 12, 20_000, 3),
        (b"pods/shop", 50, 5000, 2),
        (b"leases/kube-system", 8, 500, 60),
        (b"minions", 3, 6000, 5),
    ):
        puts = [op_put(b"/registry/%s/%d" % (directory, number), bytes(size_bytes)) for number in range(keys)]
        for _ in range(versions):
            server.client.txn(rpc.TxnRequest(success=puts))
    with UserClient(server.address.client) as users:
        enable_auth_with_users(users)
    with Chromium() as browser:
        browser.set_viewport()
        open_usage(browser, f"http://127.0.0.1:{server.address.metrics_port}/", "root", "secret")
        (PICTURES / "usage.png").write_bytes(browser.screenshot())
