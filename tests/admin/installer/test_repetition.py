"""A repeated installation restarts only what has changed. test_real_k3s_operator.py covers k3s."""

from __future__ import annotations

import os
from itertools import count
from pathlib import Path

import pytest

from dqlite_py.admin.installer.start_record import fingerprints
from harness.systemd.machine import INSTALL, UNITS, SystemdMachine
from tests.admin.installer.repetitions import MEMBER, repeat
from tests.admin.installer.services import TOKEN, insert, refusal, rows, run_steps

CREATE = f"{INSTALL} --cluster-init"


@pytest.mark.parametrize("size_bytes", [10, 2 << 20])
def test_a_file_is_compared_by_its_content_and_not_by_its_time(size_bytes: int, tmp_path: Path) -> None:
    cache = {}

    def after_writing(byte: bytes, time_s: int) -> dict[str, str]:
        (new := tmp_path / "new").write_bytes(byte * size_bytes)
        os.utime(new, (time_s, time_s))
        (tmp_path / f"{len(os.listdir(tmp_path))}.bak").hardlink_to(new)
        new.rename(tmp_path / "site.yaml")
        return fingerprints([tmp_path, tmp_path / "missing"], cache, {})

    assert after_writing(b"a", 1) == after_writing(b"a", 2) != after_writing(b"b", 2)


@pytest.mark.process
@pytest.mark.extended
def test_a_repetition_restarts_the_member_only_after_a_change(machine: SystemdMachine) -> None:
    machine.install_successfully("--cluster-init")
    assert repeat(machine, CREATE) == {
        "changed": False,
        "dry_run": False,
        "changes": [],
        "restarts": [],
        "warnings": [],
    }
    machine.check_output("echo DQLITE_PY_LOG_LEVEL=debug >>/etc/dqlite-py/environment")
    assert "/etc/dqlite-py/environment" in repeat(machine, CREATE, MEMBER)["changes"][0]
    override = f"/{UNITS}/{MEMBER}.d/override.conf"
    machine.check_output(f"printf '[Service]\\nExecStart=\\nExecStart=/bin/true\\n' | install -D /dev/fd/0 {override}")
    change = "INSTALL_DQLITE_PY_SKIP_START=true dqlite-py service set --max-txn-ops 9 2>&1"
    assert "--max-txn-ops; see `systemctl cat" in machine.check_output(change)


@pytest.mark.process
@pytest.mark.long
def test_each_kind_of_change_causes_one_restart(machine: SystemdMachine) -> None:
    machine.install_successfully(f"--cluster-init {TOKEN}")
    drop_in = f"mkdir -p /{UNITS}/{MEMBER}.d && printf '[Service]\\nNice=1\\n' >>/{UNITS}/{MEMBER}.d/site.conf"
    for change, is_restarted in [
        ("touch /etc/dqlite-py/* && rm /usr/local/bin/dqlite-py-uninstall.sh", False),
        ("systemctl disable dqlite-py", False),
        ("rm /etc/dqlite-py/client.crt", False),
        ("rm /etc/dqlite-py/peer.crt", True),
        (drop_in, True),
        (f"{drop_in} && systemctl restart dqlite-py", True),  # systemd has not read the file
        (f"{drop_in} && systemctl daemon-reload && systemctl restart dqlite-py", False),
        ("echo /nowhere | tee -a /opt/dqlite-py/lib/*/site-packages/checkout.pth", True),
        ("systemctl stop dqlite-py", True),
        ("INSTALL_DQLITE_PY_SKIP_START=true dqlite-py service set --log-level debug", True),
    ]:
        print(change)
        machine.check_output(change)
        repeat(machine, f"{CREATE} {TOKEN}", *[MEMBER] * is_restarted)
    machine.reboot()
    machine.wait_until_ready()
    assert not repeat(machine, INSTALL)["changed"]


@pytest.mark.process
@pytest.mark.long
def test_a_change_takes_effect_wherever_it_was_interrupted(machine: SystemdMachine) -> None:
    machine.install_successfully("--cluster-init")
    arguments = "tr '\\0' ' ' </proc/$(systemctl show --value -p MainPID dqlite-py)/cmdline"
    for steps in count(8):
        flag = f"--max-txn-ops={200 + steps}"
        is_complete = run_steps(machine, steps, f"install --cluster-init {flag}")
        machine.check_output(f"{CREATE} {flag}")
        assert flag in machine.check_output(arguments)
        if is_complete:
            break


@pytest.mark.process
@pytest.mark.long
def test_a_restored_member_needs_no_restart_and_a_repetition_needs_no_space(machine: SystemdMachine) -> None:
    machine.install_successfully("--cluster-init")
    insert(machine, 1)
    machine.check_output("dqlite-py snapshot save /mnt/old.zip && dqlite-py service uninstall --data")
    machine.check_output("mount --mkdir -t tmpfs -o size=256k,mode=755 small /etc/dqlite-py")
    machine.install_successfully("--cluster-init --restore /mnt/old.zip --bump-revision 9 --mark-compacted")
    repeat(machine, INSTALL)
    assert machine.run("cat /dev/zero >/etc/dqlite-py/filler").returncode
    assert "No space left" in refusal(machine, f"{CREATE} --log-level debug")
    assert not repeat(machine, CREATE)["changed"]
    assert rows(machine) == [1]
