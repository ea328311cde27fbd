"""An installation outlasts a power cut, although systemctl and k3s's installer synchronize nothing."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from dqlite_py.admin.installer.steps import make_durable
from harness.systemd.machine import INSTALL, UNITS, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.kit.requirements import LOOP_DEVICES, program

pytestmark = [
    pytest.mark.process,
    pytest.mark.requires(*SYSTEMD_MACHINES, LOOP_DEVICES, program("mkfs.ext4", "e2fsprogs"), program("curl", "curl")),
]

K3S_INSTALLER = f"""\
install /srv/dqlite_py/tests/admin/installer/k3s_stand_in.sh /usr/local/bin/k3s
cat >/{UNITS}/k3s.service <<END
[Service]
Type=notify
ExecStart=/usr/local/bin/k3s server
[Install]
WantedBy=multi-user.target
END
"""


@contextmanager
def mounted(image):
    (directory := image.with_suffix("")).mkdir()
    subprocess.run(["mount", "-o", "loop", image, directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", directory], check=True)


def installed_files(root):
    """Return the size of each file and link."""
    paths = [path for name in (UNITS, "etc/rancher", "local", "var/lib/rancher") for path in (root / name).rglob("*")]
    return {str(path.relative_to(root)): path.lstat().st_size for path in paths}


def test_all_files_are_on_the_disk_when_the_installer_returns(tmp_path):
    disk, copy = tmp_path / "disk.img", tmp_path / "copy.img"
    subprocess.run(["mkfs.ext4", "-q", disk, "1G"], check=True)
    with mounted(disk) as folder, booted(1, folder) as (machine,):
        machine.link_program()
        (machine.path / "tmp/k3s.sh").write_text(K3S_INSTALLER)
        machine.check_output(f"{INSTALL} --k3s --cluster-init --k3s-installer /tmp/k3s.sh")
        expected = installed_files(machine.path)
        machine.power_off()
        subprocess.run(["cp", "--sparse=always", disk, copy], check=True)  # it lacks what is only in the page cache
    assert expected[f"{UNITS}/k3s.service"] > 0
    with mounted(copy) as after:
        assert installed_files(after / machine.path.relative_to(folder)) == expected


def test_a_custom_data_directory_of_k3s_is_written_to_its_own_disk(tmp_path):
    disk, copy = tmp_path / "disk.img", tmp_path / "copy.img"
    subprocess.run(["mkfs.ext4", "-q", disk, "16M"], check=True)
    custom = """
    sed -i s,/var/lib/rancher/k3s,/data/k3s, /usr/local/bin/k3s
    sed -i 's,k3s server,& --data-dir /data/k3s,' /etc/systemd/system/k3s.service
    """
    with booted(1, tmp_path) as (machine,), mounted(disk := disk.rename(machine.path / "data.img")):
        machine.reboot()  # makes the mount visible
        (machine.path / "tmp/k3s.sh").write_text(K3S_INSTALLER + custom)
        machine.install_successfully("--k3s --cluster-init --k3s-installer /tmp/k3s.sh")
        token = machine.check_output("cat /data/k3s/server/token")
        shutil.copy(disk, copy)
    with mounted(copy) as after:
        assert (after / "k3s/server/token").read_text() == token


def test_a_failed_sync_does_not_skip_the_other_file_systems(tmp_path, monkeypatch, capsys):
    devices = []

    def syncfs(descriptor):
        devices.append(os.fstat(descriptor).st_dev)
        ctypes.set_errno(errno.EIO)
        return -1

    subprocess.run(["mkfs.ext4", "-q", tmp_path / "disk.img", "16M"], check=True)
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(syncfs=syncfs))
    with mounted(tmp_path / "disk.img") as folder:
        monkeypatch.setenv("INSTALL_K3S_BIN_DIR", str(folder))
        make_durable()
        assert {os.stat("/etc").st_dev, folder.stat().st_dev} <= {*devices}
    warnings = capsys.readouterr().err
    assert str(folder) in warnings
    assert warnings.count(os.strerror(errno.EIO)) == len({*devices})
