"""An installation outlasts a power cut, although systemctl and k3s's installer synchronize nothing."""

from __future__ import annotations

import subprocess
from contextlib import contextmanager

import pytest

from harness.systemd.machine import INSTALL, UNITS, booted
from tests.install.roots import SYSTEMD_MACHINES
from tests.kit.requirements import LOOP_DEVICES, program

pytestmark = [
    pytest.mark.process,
    pytest.mark.requires(*SYSTEMD_MACHINES, LOOP_DEVICES, program("mkfs.ext4", "e2fsprogs"), program("curl", "curl")),
]

K3S_INSTALLER = f"""\
install /srv/dqlite_py/tests/install/k3s_stand_in.sh /usr/local/bin/k3s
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
