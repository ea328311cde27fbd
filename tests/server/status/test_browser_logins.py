"""Logging in to and out of the data browser, in a real browser."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness import REPOSITORY
from harness.certificates import write_certificates
from harness.machines import Machine, Machines
from harness.processes import Cluster, ServerProcess
from harness.products import TOKEN
from tests.kit.requirements import NETWORK_NAMESPACES
from tests.server.status.chromium import CHROMIUM, Chromium
from tests.server.status.page_checks import request_json, submit_login

pytestmark = [pytest.mark.process, pytest.mark.requires(CHROMIUM)]

SESSION = "sessionStorage['dqlite-py login']"
BUTTON = "document.querySelector('#leave')"
PLAIN_URL, TLS_URL = "http://10.0.0.1:2381", "https://10.0.0.1:2382"
# Receives the next list of keys, and withholds it from the page until `deliver` is called.
DELAY_KEYS = """{
  const realFetch = window.fetch;
  window.fetch = async (path, options) => {
    const response = await realFetch(path, options);
    if (!path.startsWith("/status/data/keys")) return response;
    const body = await response.json();
    await new Promise((resolve) => (window.deliver = resolve));
    return { ok: response.ok, json: async () => body };
  };
}"""


@pytest.fixture
def server() -> Iterator[ServerProcess]:
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        member.client.put(b"app/password", b"hunter2")
        yield member


def data_url(server: ServerProcess) -> str:
    return f"http://127.0.0.1:{server.address.metrics_port}/status/data.html"


def wait_for_keys(browser: Chromium) -> None:
    browser.wait("document.querySelector('table')")
    assert "hunter2" in browser.text()


def assert_no_data(browser: Chromium) -> None:
    """Assert that the document holds no key, value or list of databases, not even a hidden one."""
    markup = browser.run("document.body.innerHTML")
    assert [text for text in ("app/password", "hunter2", "etcd keys") if text in markup] == []


def test_a_logout_clears_the_page_although_the_server_does_not_respond(server: ServerProcess) -> None:
    with Chromium() as browser:
        browser.visit(data_url(server))
        submit_login(browser, password=TOKEN)
        wait_for_keys(browser)
        browser.run(DELAY_KEYS)
        browser.run("location.hash = 'prefix=app'")
        browser.wait("window.deliver")
        server.pause()
        browser.run(f"{BUTTON}.click()")
        assert_no_data(browser)
        assert browser.run(SESSION) is None
        browser.run("deliver(), new Promise((resolve) => setTimeout(resolve))")
        assert_no_data(browser)

        server.kill()
        browser.wait("document.querySelector('.refused')")
        assert_no_data(browser)
        assert browser.run(f"{BUTTON}.checkVisibility()")  # to try again
        server.start()
        browser.run(f"{BUTTON}.click()")
        browser.wait("document.querySelector('.login')")


def test_a_logout_ends_the_session_of_a_second_tab(server: ServerProcess) -> None:
    with Chromium() as browser:
        browser.visit(data_url(server))
        submit_login(browser, password=TOKEN)
        wait_for_keys(browser)
        first, session = browser.tab, browser.run(SESSION)
        browser.open_tab()
        # A browser copies the session storage when it duplicates a tab.
        browser.call("Page.addScriptToEvaluateOnNewDocument", source=f"{SESSION} = {json.dumps(session)}")
        browser.visit(data_url(server))
        wait_for_keys(browser)
        browser.run(f"{BUTTON}.click()")
        browser.wait("document.querySelector('.login')")

        browser.switch_to(first)
        browser.run("document.querySelector('td a').click()")
        browser.wait("document.querySelector('.login, pre')")
        assert_no_data(browser)
        assert not browser.run(f"{BUTTON}.checkVisibility()")


def test_an_error_page_has_the_logout_button(server: ServerProcess) -> None:
    with Chromium() as browser:
        browser.visit(f"{data_url(server)}#key=tmissing")
        submit_login(browser, password=TOKEN)
        browser.wait("document.querySelector('#shown > .refused')")
        assert browser.run(f"{BUTTON}.checkVisibility()")
        session = browser.run(SESSION)
        browser.run(f"{BUTTON}.click()")
        browser.wait("document.querySelector('.login')")
    assert request_json(server, "data/keys", session)[0] == 401


def run_as_local_client(machine: Machine, statement: str) -> None:
    """Run a Python statement on the server's machine, where ``client`` is a ``UserClient``."""
    script = f"from tests.kit.clients.users import *\nwith UserClient('127.0.0.1:2379') as client: {statement}"
    result = machine.run(f"PYTHONPATH={shlex.quote(str(REPOSITORY))} python -c {shlex.quote(script)}")
    assert result.returncode == 0, result.stderr


def check_login_needs_tls(browser: Chromium, **fields: str) -> None:
    browser.visit(f"{PLAIN_URL}/status/data.html")
    browser.wait("document.querySelector('.login')")
    assert "--listen-metrics-urls" in browser.text()
    assert browser.run("document.querySelectorAll('.login :enabled').length") == 0
    # The server refuses too, so the protection does not depend on the form.
    body = json.dumps({"name": "", **fields})
    request = {"method": "POST", "headers": {"content-type": "application/json"}, "body": body}
    assert browser.run(f"fetch('/status/login', {json.dumps(request)}).then(({{ status }}) => status)") == 403

    browser.visit(f"{TLS_URL}/status/data.html")
    submit_login(browser, **fields)
    wait_for_keys(browser)
    browser.run(f"{BUTTON}.click()")
    browser.wait("document.querySelector('.login')")


@pytest.mark.requires(NETWORK_NAMESPACES)
def test_another_machine_can_log_in_only_over_tls(tmp_path: Path) -> None:
    with Machines(2, tmp_path) as machines:
        host, laptop = machines.all
        write_certificates(str(host.folder), ["10.0.0.1"])
        host.serve(
            f"dqlite-py server --data-dir=data --token={TOKEN} --bcrypt-cost=4"
            f" --listen-metrics-urls={PLAIN_URL},{TLS_URL} --cert-file=server.crt --key-file=server.key"
        )
        host.wait_for()
        run_as_local_client(host, "client.call(rpc.PutRequest(key=b'app/password', value=b'hunter2'))")
        with Chromium(laptop) as browser:
            browser.call("Security.setIgnoreCertificateErrors", ignore=True)  # the browser does not know the CA
            check_login_needs_tls(browser, password=TOKEN)
            run_as_local_client(host, "enable_auth_with_users(client)")
            check_login_needs_tls(browser, name="alice", password="wonder")
