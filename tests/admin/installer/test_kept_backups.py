"""An uninstallation and a failed installation keep every backup, and cross no mount point."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.admin.installer.k3s.etcd_settings import read_etcd_files
from harness.processes import eventually
from harness.systemd.machine import INSTALL, SystemdMachine, booted
from tests.admin.installer.idle_k3s import K3S, add_idle_k3s
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.sandbox_paths import LONE
from tests.admin.installer.services import DATA, TOKEN, WITH_K3S, insert, refusal, rows
from tests.admin.installer.situations import k3s_with
from tests.scenarios.sites.k3s import provide_k3s

STATE, DEFAULT, TOKENS = "/var/lib/dqlite-py", f"{DATA}-snapshots", "/etc/dqlite-py/k3s-tokens"
UNINSTALL = "dqlite-py service uninstall --data"


def files(machine: SystemdMachine, *directories: str) -> set[str]:
    return {*machine.check_output(f"find {' '.join(directories)} -type f").split()}


def save(machine: SystemdMachine, directory: str) -> None:
    machine.check_output(f"dqlite-py snapshot save --dir {directory}")


@pytest.mark.process
def test_the_backups_of_the_last_k3s_server_stay_private_and_rebuild_it(machine: SystemdMachine) -> None:
    provide_k3s(machine, None)
    machine.install_successfully(f"{WITH_K3S} --cluster-init")
    insert(machine, 1)
    secret = machine.check_output("cat /var/lib/rancher/k3s/server/token").strip().rpartition(":")[2]
    old_token, user_id = (machine.check_output(one).strip() for one in ("dqlite-py service token", "id -u dqlite-py"))
    machine.check_output("systemctl stop k3s && rm -r /var/lib/rancher /etc/systemd/system/k3s.service*")
    printed = machine.check_output("systemctl daemon-reload && dqlite-py-uninstall.sh --data")
    assert (DEFAULT in printed, TOKENS in printed, secret in printed) == (True, True, False)
    backups = files(machine, DEFAULT)
    assert files(machine, STATE, "/etc/dqlite-py") == {*backups, TOKENS}
    assert machine.check_output(f"stat -c '%U %a' {TOKENS} && cat {TOKENS}").split() == ["root", "600", secret]
    assert machine.check_output("useradd --system later && id -u later").strip() != user_id
    refusal(machine, f"setpriv --reuid {user_id} --clear-groups ls {DEFAULT}")

    machine.install_successfully(f"{LONE} --snapshot-schedule @daily --snapshot-retention 1")
    assert not {secret, old_token} & {*machine.check_output("dqlite-py service token").strip().split(":")}
    machine.check_output(f"dqlite-py status && {UNINSTALL}")
    assert backups <= files(machine, DEFAULT)

    machine.check_output(f"find {DEFAULT} -type f | grep -vF '{chr(10).join(backups)}' | xargs -r rm")
    machine.install_successfully(f"{WITH_K3S} --cluster-init --restore {DEFAULT}")
    assert rows(machine) == [1]
    assert machine.check_output("cat /var/lib/rancher/k3s/server/token").strip().endswith(secret)


@pytest.mark.process
def test_mounts_and_backups_inside_the_data_directory_stay(machine: SystemdMachine) -> None:
    machine.install_successfully(f"{LONE} --snapshot-schedule @yearly --snapshot-dir {DATA}/named")
    mounts = [DEFAULT, f"{DATA}/deep/bound", "/etc/dqlite-py/bound", f"{STATE}/restore.d"]
    for number, place in enumerate(mounts):
        machine.check_output(f"mkdir /mnt/{number} && touch /mnt/{number}/x && mount --mkdir -B /mnt/{number} {place}")
    machine.check_output(f"""mount --mkdir -t tmpfs disk '{DATA}/a b' && touch '{DATA}/a b/x' {DATA}/named/notes
        ln -s /mnt/0 {DATA}/link && touch {STATE}/etcd.db""")
    for directory in (f"{DATA}/named", f"{DATA}/former", DATA):
        save(machine, directory)
    before = files(machine, STATE)
    assert f"{DATA}/named" in machine.check_output(f"{UNINSTALL} --dry-run")
    assert files(machine, STATE) >= before
    assert f"{DATA}/named" in machine.check_output(UNINSTALL)
    expected = {one for one in before if one.endswith((".zip", "/x", "/notes", "etcd.db")) or one == f"{DATA}/a"}
    assert files(machine, STATE) == expected
    assert len(files(machine, "/mnt")) == len(mounts)
    machine.install_successfully(LONE)
    insert(machine, 2)
    assert rows(machine) == [2]
    assert files(machine, STATE) > expected


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("place", [STATE, DATA])
def test_a_data_disk_loses_only_the_data(machine: SystemdMachine, place: str) -> None:
    machine.check_output(f"mkdir /mnt/disk && mount --mkdir -B /mnt/disk {place}")
    machine.install_successfully(LONE)
    insert(machine, 1)
    save(machine, place)
    machine.check_output(f"mkdir {place}/other && touch {place}/other/notes && {UNINSTALL}")
    assert {Path(one).suffix or Path(one).name for one in files(machine, "/mnt/disk")} == {".zip", "notes"}
    machine.install_successfully(LONE)
    insert(machine, 2)
    assert rows(machine) == [2]


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("link", [STATE, DATA])
def test_the_files_behind_a_link_stay_and_are_named(machine: SystemdMachine, link: str) -> None:
    machine.check_output(f"mkdir -p /mnt/disk {Path(link).parent} && ln -s /mnt/disk {link}")
    machine.install_successfully(f"{LONE} && systemctl stop dqlite-py")
    before = files(machine, "/mnt/disk")
    assert "/mnt/disk" in machine.check_output(UNINSTALL)
    assert files(machine, "/mnt/disk") == before
    machine.check_output(f"[ ! -e {STATE} ]")


@pytest.mark.process
@pytest.mark.long
def test_an_instance_with_damaged_flags_keeps_its_backups_and_is_installed_again(machine: SystemdMachine) -> None:
    words, backups = f"--instance sql {LONE} --snapshot-schedule @yearly", "/var/lib/dqlite-py-sql/data-snapshots"
    machine.install_successfully(words)
    machine.check_output(f"dqlite-py-sql snapshot save --dir {backups} && systemctl stop dqlite-py-sql")
    before = files(machine, backups)
    machine.check_output("rm /etc/systemd/system/dqlite-py-sql.service && echo damage >/etc/dqlite-py-sql/flags")
    assert backups in machine.check_output("systemctl daemon-reload && dqlite-py-sql-uninstall.sh --data")
    assert files(machine, "/var/lib/dqlite-py-sql") == before
    machine.install_successfully(words)
    assert files(machine, backups) >= before


@pytest.mark.process
@pytest.mark.long
@pytest.mark.requires(*SYSTEMD_MACHINES)
def test_a_withdrawn_join_keeps_the_backups_in_its_data_directory(tmp_path: Path) -> None:
    with booted(2, tmp_path) as (first, second):
        first.install_successfully(f"--cluster-init {TOKEN}")
        second.install_successfully(f"{LONE} --snapshot-changes 1s --snapshot-dir {DATA}/backups")
        eventually(lambda: second.run(f"ls {DATA}/backups/*.zip").returncode == 0, "a backup", 60.0)
        second.check_output(UNINSTALL)
        before = files(second, f"{DATA}/backups")
        second.link_program()
        add_idle_k3s(second)
        join = f"{INSTALL} {K3S} --server https://10.0.0.1:2379 {TOKEN} --snapshot-dir {DATA}/backups"
        assert "k3s" in refusal(second, join)
        assert files(second, f"{DATA}/backups") >= before
        assert f"{DATA}/identity.json" not in files(second, DATA)


@pytest.mark.parametrize(
    ("directory", "is_usable"), [("/srv/a", True), ("/srv/k3s/a", False), ("/var/lib/kubelet", False)]
)
def test_a_migration_keeps_no_backup_directory_that_k3s_deletes(directory: str, is_usable: bool) -> None:
    k3s = k3s_with({"data-dir": "/srv/k3s", "etcd-snapshot-dir": directory})
    assert read_etcd_files(k3s).is_snapshot_directory_usable == is_usable
