"""A member behind a slow, lossy link catches up with everything that it missed."""

from __future__ import annotations

import json
import shlex
import time
from pathlib import Path

import pytest

from harness.machines import Machine, Machines
from harness.slow_links import SlowLinks
from tests.kit.requirements import NETWORK_NAMESPACES, TUN_DEVICE, requires

ONE_WAY_MS, LOSS_PERCENT = 100, 5
CATCH_UP_TIMEOUT_S = 600.0
KEYS, VALUE_BYTES = 6000, 1500

WRITE_SCRIPT = """
import base64, json, os, sys, urllib.request
count, size, at_once = map(int, sys.argv[1:])
for start in range(0, count, at_once):
    puts = [
        {"requestPut": {"key": base64.b64encode(b"%08d" % number).decode(),
                        "value": base64.b64encode(os.urandom(size)).decode()}}
        for number in range(start, start + at_once)
    ]
    body = json.dumps({"success": puts}).encode()
    for attempts_left in reversed(range(5)):
        try:
            urllib.request.urlopen("http://127.0.0.1:2379/v3/kv/txn", body, 60).read()
            break
        except urllib.error.HTTPError as error:
            if error.code != 503 or not attempts_left:  # 503: the member that was cut off was the leader
                raise
"""
FETCH_SCRIPT = """
import sys, urllib.request
print(urllib.request.urlopen(sys.argv[1], sys.argv[2].encode() or None, 60).read().decode())
"""


def _python(machine: Machine, program: str, *words: object) -> str:
    typed = " ".join(["python", "-c", *(shlex.quote(str(word)) for word in (program, *words))])
    done = machine.run(typed, CATCH_UP_TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


def _hash(machine: Machine) -> tuple[str, str]:
    """Return a member's own revision, and the hash of all keys up to there."""
    url = "http://127.0.0.1:2379/v3/maintenance/hashkv"
    response = json.loads(_python(machine, FETCH_SCRIPT, url, "{}"))
    return response["header"]["revision"], str(response["hash"])


def _received_bytes(machine: Machine) -> int:
    """Return the number of bytes that a server has received from its peers."""
    text = _python(machine, FETCH_SCRIPT, "http://127.0.0.1:2381/metrics", "")
    lines = [line for line in text.splitlines() if line.startswith("etcd_network_peer_received_bytes")]
    return sum(int(float(line.split()[-1])) for line in lines)


def _catches_up(machines: Machines, links: SlowLinks, what: str) -> int:
    """Reconnect the third member over a bad link; return the bytes it received until it caught up."""
    near, far = machines.all[:2], machines.all[2]
    before_bytes = _received_bytes(far)
    began_s = time.monotonic()
    links.be(ONE_WAY_MS, LOSS_PERCENT)
    wanted = _hash(near[0])
    while _hash(far) != wanted:
        assert time.monotonic() < began_s + CATCH_UP_TIMEOUT_S, f"{what}: {_hash(far)} is not {wanted}"
        time.sleep(0.5)
    took_s = time.monotonic() - began_s
    received_bytes = _received_bytes(far) - before_bytes
    print(f"{what}: {received_bytes / 1e6:.1f} MB in {took_s:.0f} s")
    return received_bytes


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(1200)  # writes are slow on a busy machine
def test_a_member_at_200_ms_and_5_percent_loss_catches_up(tmp_path: Path) -> None:
    requires(NETWORK_NAMESPACES, TUN_DEVICE)
    with Machines(3, tmp_path) as machines:
        peers = {f"n{number}": f"http://{end.address}:2380" for number, end in enumerate(machines.ends)}
        everyone = ",".join(f"{name}={url}" for name, url in peers.items())
        for machine, (name, url) in zip(machines.all, peers.items(), strict=True):
            machine.serve(
                f"exec dqlite-py server --name {name} --data-dir data --token far-away"
                f" --initial-cluster {everyone} --snapshot-count 200"
                f" --listen-peer-urls {url}"
                " --listen-client-urls http://127.0.0.1:2379"
            )
        for machine in machines.all:
            machine.wait_for()
        far = machines.ends[2].address
        with SlowLinks(machines.ends) as links:
            links.be(0)
            _python(machines.all[0], WRITE_SCRIPT, KEYS, VALUE_BYTES, 100)
            links.be(0, cut=[far])
            _python(machines.all[0], WRITE_SCRIPT, 1000, VALUE_BYTES, 100)
            lacked = _catches_up(machines, links, "10 entries, from the log")
            links.be(0, cut=[far])
            _python(machines.all[0], WRITE_SCRIPT, 500, 100, 1)
            changed = _catches_up(machines, links, "500 entries, more than the log has")
        assert 1000 * VALUE_BYTES < lacked < 3 * 1000 * VALUE_BYTES
        assert changed < KEYS * VALUE_BYTES / 2
