"""Before the program is installed, install.sh reads configuration files with the distribution's PyYAML."""

from __future__ import annotations

import pytest

from harness.systemd.machine import booted
from tests.admin.installer.roots import SYSTEMD_MACHINES

pytestmark = [pytest.mark.process, pytest.mark.extended, pytest.mark.requires(*SYSTEMD_MACHINES)]

ADD_PYYAML = """
directory=$(python3 -c 'import os, site; print(next(filter(os.path.isdir, site.getsitepackages())))') &&
mkdir /tmp/packages && cp -r /srv/packages/yaml /tmp/packages && mount --bind /tmp/packages "$directory"
"""


@pytest.fixture
def machine(tmp_path):
    with booted(1, tmp_path) as (machine,):
        machine.check_output(ADD_PYYAML)
        yield machine


def test_a_first_dry_run_prints_the_whole_plan_if_k3s_has_a_configuration_file(machine):
    machine.check_output("mkdir -p /etc/rancher/k3s && echo 'disable: traefik' >/etc/rancher/k3s/config.yaml")
    assert "k3s.service" in machine.check_output("sh install.sh --dry-run --k3s --cluster-init")


def test_an_invalid_configuration_file_is_refused_before_anything_is_installed(machine):
    done = machine.run("echo 'name: [' >/etc/settings.yaml && sh install.sh --config-file /etc/settings.yaml")
    assert (done.returncode, machine.program.exists()) == (1, False)
    assert "/etc/settings.yaml" in done.stderr
