"""Runs tests of Kubernetes' end-to-end suite with Ginkgo, on a machine of the cluster."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import yaml

from harness.systemd.machine import SystemdMachine
from tests.interop.kubernetes.conformance.cluster import KUBECONFIG, PROGRAMS, RESULTS
from tests.interop.kubernetes.conformance.images import REGISTRY

TIMEOUT_S = 3 * 3600
REPORT_TIMEOUT_S = 180  # for the report after a timeout or an interruption
EXIT_TIMEOUT_S = TIMEOUT_S + REPORT_TIMEOUT_S
REGISTRIES = ("promoterE2e", "buildImage", "invalid", "gcEtcd", "gc", "sigStorage", "private", "dockerLibrary")


def conformance_tests(programs: Path) -> list[str]:
    """Return the names in Kubernetes' own list of conformance tests."""
    return [test["codename"] for test in yaml.safe_load((programs / "conformance.yaml").read_text())]


@contextmanager
def running(
    machine: SystemdMachine, tests: Sequence[str], name: str, *, processes: int, seed: int
) -> Iterator[subprocess.Popen[str]]:
    """Start the tests, and yield Ginkgo's process. It is interrupted if the block ends first.

    In ``RESULTS``, Ginkgo appends each finished test to NAME.log, and writes NAME.json when it ends.
    """
    (machine.path / "etc/registries.yaml").write_text(json.dumps({f"{one}Registry": REGISTRY for one in REGISTRIES}))
    focus = f"^Kubernetes e2e suite ({'|'.join(map(re.escape, tests))})$"
    command = [
        *("env", "HOME=/root", "KUBE_TEST_REPO_LIST=/etc/registries.yaml", f"{PROGRAMS}/ginkgo"),
        *(f"--procs={min(processes, len(tests))}", f"--seed={seed}", f"--timeout={TIMEOUT_S}s", f"--focus={focus}"),
        *("-v", "--no-color", "--silence-skips", f"--output-dir=/{RESULTS}", f"--json-report={name}.json"),
        *("/var/tmp/e2e.test", "--", f"--kubeconfig={KUBECONFIG}", "--provider=skeleton"),
    ]
    # The tests run in the directory of their program, which must be writable.
    machine.check_output(f"ln -sf {PROGRAMS}/e2e.test /var/tmp")
    process = machine.spawn(f"echo $$ >/run/ginkgo.pid; exec setsid {shlex.join(command)} &>/{RESULTS}/{name}.log")
    try:
        yield process
    finally:
        machine.run("kill -TERM -- -$(cat /run/ginkgo.pid)")  # fails if Ginkgo has ended
        # Ctrl-C ends the process that entered the machine, so waiting for that one is not enough.
        machine.check_output(f"timeout {REPORT_TIMEOUT_S} tail -f --pid=$(cat /run/ginkgo.pid) /dev/null")
        process.communicate()
