"""A headless Chromium for tests, controlled over two pipes.

It uses the DevTools protocol, so one process can emulate dark mode and a phone, and can report the
page's network requests and errors.
"""

from __future__ import annotations

import base64
import json
import os
import select
import subprocess
import sys
import tempfile
import time
from types import TracebackType
from typing import Any, Final

from harness.machines import Machine
from harness.processes import WaitTimeout
from tests.kit.requirements import program

TIMEOUT_S: Final = 120.0
FLAGS: Final = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--hide-scrollbars",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-extensions",
    "--no-proxy-server",
    "--remote-debugging-pipe",
)
# Chromium reads from descriptor 3 and writes to 4, which Popen cannot guarantee.
LAUNCH_SCRIPT: Final = """import os, sys
from fcntl import F_DUPFD, fcntl
ends = [fcntl(int(end), F_DUPFD, 10) for end in sys.argv[1:3]]
os.dup2(ends[0], 3); os.dup2(ends[1], 4)
os.execvp(sys.argv[3], sys.argv[3:])"""


CHROMIUM: Final = program("chromium", "chromium")


class Chromium:
    """One browser, whose methods act on the current tab. As a context manager, it stops the browser on exit."""

    def __init__(self, machine: Machine | None = None) -> None:
        """Start the browser on a simulated machine, or else on this one."""
        self.requests: list[str] = []  # the URLs that pages have requested
        self.errors: list[str] = []  # script errors and policy violations
        self._profile = tempfile.TemporaryDirectory(prefix="dqlite-chromium-", ignore_cleanup_errors=True)
        theirs, self._out = os.pipe()
        self._in, replies = os.pipe()
        flags = [*FLAGS, f"--user-data-dir={self._profile.name}"]
        if os.geteuid() == 0:
            flags.append("--no-sandbox")  # required to start as root
        prefix = [] if machine is None else ["ip", "netns", "exec", machine.space]
        self._process = subprocess.Popen(
            [sys.executable, "-SIc", LAUNCH_SCRIPT, str(theirs), str(replies), *prefix, "chromium", *flags],
            pass_fds=(theirs, replies),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(theirs)
        os.close(replies)
        self._waiting = b""
        self._calls = 0
        self.tab = ""  # the DevTools session of the current tab

    def __enter__(self) -> Chromium:
        self.open_tab()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._process.kill()
        self._process.wait(TIMEOUT_S)
        os.close(self._in)
        os.close(self._out)
        self._profile.cleanup()

    def call(self, method: str, **parameters: Any) -> Any:
        """Call a DevTools method, and return its result."""
        self._calls += 1
        message = {"id": self._calls, "method": method, "params": parameters}
        if self.tab:
            message["sessionId"] = self.tab
        os.write(self._out, json.dumps(message).encode() + b"\0")
        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            payload = self._next(deadline_s)
            if payload.get("id") == self._calls:
                assert "error" not in payload, (method, payload["error"])
                return payload["result"]
            self._note(payload.get("method", ""), payload.get("params", {}))

    def _next(self, deadline_s: float) -> Any:
        while b"\0" not in self._waiting:
            left_s = deadline_s - time.monotonic()
            if left_s < 0 or not select.select([self._in], [], [], left_s)[0]:
                raise WaitTimeout("the browser does not answer")
            piece = os.read(self._in, 1 << 20)
            assert piece, "the browser has ended"
            self._waiting += piece
        message, _, self._waiting = self._waiting.partition(b"\0")
        return json.loads(message)

    def _note(self, event: str, payload: Any) -> None:
        if event == "Network.requestWillBeSent":
            self.requests.append(payload["request"]["url"])
        elif event == "Runtime.exceptionThrown":
            self.errors.append(str(payload["exceptionDetails"]))
        elif event == "Log.entryAdded" and payload["entry"]["level"] == "error":
            self.errors.append(f"{payload['entry']['text']} {payload['entry'].get('url')}")

    # --- user actions -----------------------------------------------------------------------------
    def open_tab(self) -> None:
        """Open an empty tab, and make it the current one."""
        self.tab = ""
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self.tab = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")

    def switch_to(self, tab: str) -> None:
        """Make an earlier tab the current one."""
        self.tab = tab
        self.call("Page.bringToFront")

    def set_viewport(self, *, width: int = 1200, height: int = 900, dark: bool = False) -> None:
        """Set the viewport size and the preferred color scheme."""
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 600
        )
        taste = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[taste])

    def visit(self, url: str) -> None:
        """Open a page."""
        self.call("Page.navigate", url=url)

    def run(self, script: str) -> Any:
        """Return the value of an expression in the page."""
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def wait(self, condition: str) -> None:
        """Wait until a JavaScript expression is true in the page."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline_s:
            if self.run(f"!!({condition})"):
                return
            time.sleep(0.02)
        raise WaitTimeout(f"{condition}; there is: {self.text()}")

    def text(self) -> str:
        """Return the visible text of the page."""
        found = self.run("document.body?.innerText ?? ''")
        assert isinstance(found, str)
        return found

    def screenshot(self) -> bytes:
        """Return a screenshot of the full page as a PNG."""
        size = self.call("Page.getLayoutMetrics")["cssContentSize"]
        clip = {"x": 0, "y": 0, "width": size["width"], "height": size["height"], "scale": 1}
        shot = self.call("Page.captureScreenshot", captureBeyondViewport=True, clip=clip)
        return base64.b64decode(shot["data"])
