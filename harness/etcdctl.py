"""Runs the real etcdctl, 3.5.1 by default, and normalizes its output for comparison."""

from __future__ import annotations

import json
import re
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness.processes import WaitTimeout, eventually, run
from harness.products import OLDER_ETCD, EtcdVersion, etcd_binary

TIMEOUT_S = 60.0


def command(endpoint: str, arguments: Sequence[str], version: EtcdVersion = OLDER_ETCD) -> list[str]:
    return [etcd_binary("etcdctl", version), f"--endpoints={endpoint}", *arguments]


def etcdctl(endpoint: str, *arguments: str, stdin: str = "", version: EtcdVersion = OLDER_ETCD) -> tuple[int, str, str]:
    """Run etcdctl to its end; return exit code, standard output and standard error."""
    done = run(command(endpoint, arguments, version), TIMEOUT_S, input=stdin)
    return done.returncode, done.stdout, done.stderr


def etcdctl_ok(endpoint: str, *arguments: str, stdin: str = "") -> str:
    """Run etcdctl; return its standard output; fail unless it exits with 0."""
    code, out, err = etcdctl(endpoint, *arguments, stdin=stdin)
    assert code == 0, f"etcdctl {' '.join(arguments)} on {endpoint}: exit {code}\n{out}{err}"
    return out


def etcdctl_json(endpoint: str, *arguments: str) -> Any:
    """Run etcdctl with JSON output and parse it."""
    return json.loads(etcdctl_ok(endpoint, *arguments, "--write-out=json"))


class FollowedCommand:
    """A long-running etcdctl command, such as a watch, whose output the test follows."""

    def __init__(self, endpoint: str, *arguments: str, version: EtcdVersion = OLDER_ETCD) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="etcdctl-")
        self._path = Path(self._directory.name) / "out"
        with self._path.open("wb") as out:
            self._process = subprocess.Popen(
                command(endpoint, arguments, version), stdin=subprocess.DEVNULL, stdout=out, stderr=subprocess.STDOUT
            )

    def __enter__(self) -> FollowedCommand:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        self._directory.cleanup()

    def text(self) -> str:
        """Return the output so far."""
        return self._path.read_text()

    def until(self, text: str, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the output contains ``text``."""
        eventually(lambda: text in self.text(), f"{text!r} in the output", timeout_s)

    def up_to(self, *texts: str, timeout_s: float = TIMEOUT_S) -> str:
        """Return the output up to the first of ``texts``, or all if the command exits first."""

        def found() -> list[str]:
            ended = self._process.poll() is not None
            shown = self.text()
            ends = [shown.find(text) + len(text) for text in texts if text in shown]
            return [shown[: min(ends)]] if ends else [shown] * ended

        try:
            return eventually(found, f"one of {texts} in the output", timeout_s)[0]
        except WaitTimeout as error:
            raise WaitTimeout(f"{error}; {self.text()!r}") from None

    def lines(self, count: int, timeout_s: float = TIMEOUT_S) -> list[str]:
        """Wait for ``count`` lines of output, and return them."""

        def enough() -> list[str]:
            lines = self.text().splitlines()
            return lines if len(lines) >= count else []

        return eventually(enough, f"{count} lines of output", timeout_s)[:count]


VARYING = [
    (re.compile(r'"(cluster_id|member_id|raft_term)":\d+'), r'"\1":0'),
    (re.compile(r'"(ClusterID|MemberID|RaftTerm)" : [\da-f]+'), r'"\1" : 0'),
    (re.compile(r"remaining\(\d+s\)"), "remaining(_s)"),
    (re.compile(r"127\.0\.0\.1:\d+"), "ENDPOINT"),
    (re.compile(r'"ts":"[^"]*"'), '"ts":""'),
    (re.compile(r"0x[0-9a-f]{6,}|0xc[0-9a-f]+"), "ADDRESS"),
    (re.compile(r'"attempt":\d+'), '"attempt":0'),
]

ATTACHED_KEYS = re.compile(r"(?<=attached keys\()\[([^]]*)\]")  # in no fixed order


def comparable(text: str, *ids: str) -> str:
    """Mask ids, terms, addresses and times; ``ids`` are lease ids to be masked as well."""
    for number, lease_id in enumerate(ids):
        text = text.replace(lease_id, f"LEASE{number}")
        text = text.replace(str(int(lease_id, 16)), f"LEASE{number}")
    for pattern, replacement in VARYING:
        text = pattern.sub(replacement, text)
    return ATTACHED_KEYS.sub(lambda found: f"[{' '.join(sorted(found[1].split()))}]", text)
