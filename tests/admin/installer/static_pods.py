"""Runs the commands of the static pods in /etc/kubernetes/manifests as plain processes.

As a kubelet does, it restarts a command that has exited or whose manifest has changed, and stops
one whose manifest is gone. It runs on a test machine, until that machine stops.
"""

from __future__ import annotations

import subprocess
import time
from contextlib import suppress
from pathlib import Path

import yaml

MANIFESTS = Path("/etc/kubernetes/manifests")
INTERVAL_S = 0.5


def manifests() -> set[str]:
    texts = set()
    for path in MANIFESTS.glob("*.yaml"):
        with suppress(FileNotFoundError):  # it was just moved away
            texts.add(path.read_text())
    return texts


def start(manifest: str) -> subprocess.Popen[bytes]:
    (container,) = yaml.safe_load(manifest)["spec"]["containers"]
    with open(f"/var/log/units/{container['name']}.log", "ab") as log:
        return subprocess.Popen(container["command"], stdout=log, stderr=log)


def main() -> None:
    running: dict[str, subprocess.Popen[bytes]] = {}
    while True:
        wanted = manifests()
        for manifest, process in list(running.items()):
            if manifest not in wanted or process.poll() is not None:
                process.kill()
                running.pop(manifest).wait()
        running |= {manifest: start(manifest) for manifest in wanted - running.keys()}
        time.sleep(INTERVAL_S)


if __name__ == "__main__":
    main()
