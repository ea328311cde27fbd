"""Inputs, scripts and screenshot paths for the tests of the status page."""

from __future__ import annotations

import json
import os
import urllib.error
import urllib.request
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any
from urllib.parse import urlencode

from harness import REPOSITORY
from harness.processes import ServerProcess
from tests.kit.requirements import Requirement
from tests.server.status.chromium import Chromium

SCREENSHOTS = Requirement("screenshots", lambda: "" if "DOCS_PICTURES" in os.environ else "set DOCS_PICTURES=1")
PICTURES = REPOSITORY / "docs/pictures"
MARKUP = "<img src=x onerror=alert(1)>"
# Computes the lowest contrast of any text with its background. WCAG 2.2 requires 4.5.
CONTRAST = """(() => {
  const parts = (color) => color.match(/[\\d.]+/g).map(Number);
  const light = ([r, g, b]) => [r, g, b]
    .map((one) => (one /= 255) <= 0.04045 ? one / 12.92 : ((one + 0.055) / 1.055) ** 2.4)
    .reduce((sum, one, at) => sum + one * [0.2126, 0.7152, 0.0722][at], 0);
  const behind = (one) => {
    const color = parts(getComputedStyle(one).backgroundColor);
    return color[3] === 0 && one.parentElement ? behind(one.parentElement) : color;
  };
  const hasText = (one) =>
    [...one.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
  const texts = [...document.querySelectorAll("body *")]
    .filter((one) => one.checkVisibility() && hasText(one));
  return Math.min(...texts.map((one) => {
    const [a, b] = [light(parts(getComputedStyle(one).color)), light(behind(one))];
    return (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05);
  }));
})()"""


def submit_login(browser: Chromium, **fields: str) -> None:
    """Wait for the login form, fill in its fields and submit it."""
    browser.wait("document.querySelector('.login')")
    for name, value in fields.items():
        browser.run(f"document.querySelector('.login [name={name}]').value = {json.dumps(value)}")
    browser.run("document.querySelector('.login button').click()")


def open_session(member: ServerProcess, name: str, password: str) -> str:
    """Log in to the data browser, and return the session id."""
    status, response = request_json(member, "login", body={"name": name, "password": password})
    assert status == 200, response
    return str(response["login"])


def request_json(
    member: ServerProcess,
    path: str,
    login: str = "",
    body: Any = None,
    more: Mapping[str, str] = MappingProxyType({}),
    *,
    method: str | None = None,
    **params: str,
) -> tuple[int, Any]:
    """Request a path below /status/; return the status and JSON. ``more`` are extra headers."""
    url = f"http://127.0.0.1:{member.address.metrics_port}/status/{path}?{urlencode(params)}"
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"authorization": login, "content-type": "application/json", **more}
    request = urllib.request.Request(url, data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=60) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)
