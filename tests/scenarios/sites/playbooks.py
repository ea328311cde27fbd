"""An operator who runs the Ansible collection on the site's control node, which reaches the servers over SSH."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping

from harness.systemd.k3s import INSTALLER, invocation_id
from harness.systemd.machine import UNITS
from tests.admin.installer.packages import WRITABLE_USR
from tests.scenarios.sites import settings
from tests.scenarios.sites.operators import WithFlags
from tests.scenarios.sites.site import Site

_CONFIG = """\
[defaults]
collections_path = ~/collections
host_key_checking = false
interpreter_python = /usr/local/bin/python3
private_key_file = ~/key
timeout = 60
[ssh_connection]
pipelining = true
transfer_method = piped
"""
_DATA = "var/lib/dqlite-py/data/identity.json"
_SSH_SERVER = "[Service]\nExecStart=/usr/sbin/dropbear -F -R -s\n"
_ANSIBLE = "/opt/dqlite-py/bin/python -Xpycache_prefix=/var/cache/python -m ansible"  # its packages are read-only


class WithAnsible(WithFlags):
    """The playbooks neither convert k3s nor install old releases, so such a site begins by hand."""

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.may_inherit = False
        self._removed_flags: list[str] = []
        control, release = site.control, site.lab.releases["this"]
        self._home = control.path / "root"
        control.boot()
        control.link_program()
        control.check_output("ssh-keygen -q -t ed25519 -N '' -f ~root/key")
        shutil.copytree(
            release.directory / "deploy/ansible", self._home / "collections/ansible_collections/dqlite_py/k3s"
        )
        shutil.copy(site.servers[0].path / INSTALLER[1:], self._home / "k3s-install.sh")
        (self._home / "ansible.cfg").write_text(_CONFIG)
        self._package = release.build_package(self._home)
        for machine in site.servers:
            (machine.path / UNITS / "ssh.service").write_text(_SSH_SERVER)
            machine.check_output(WRITABLE_USR)
            machine.check_output("mkdir ~root/.ssh /etc/dropbear && echo /bin/bash >/etc/shells && systemctl start ssh")
            shutil.copy(self._home / "key.pub", machine.path / "root/.ssh/authorized_keys")

    def install(self, count: int = 3) -> None:
        if self.site.row["installed-by"] != "this":
            super().install(count)
            return
        if self.site.row["old-data"] != "no" and not self.installed:
            super().install(1)
            self._play("upgrade", "--limit n1")  # the package takes over, so that the others may get it
        self._play("site", f"--limit {','.join(one.name for one in self.site.servers[:count])}")

    def change(self, before: Mapping[str, str]) -> None:
        self._removed_flags = [name for name in before if name not in self.flags()]
        self._play("site")
        for machine in self.site.servers if self._has_changed_shared_setting() else ():
            self._apply_k3s_settings(machine)

    def change_k3s(self) -> None:
        self._play("site")

    def repeat(self) -> None:
        self._play("site")

    def upgrade(self) -> None:
        self._play("upgrade")

    def _play(self, playbook: str, options: str = "") -> None:
        site = self.site
        variables = {
            "ansible_user": "root",
            "dqlite_py_package": f"{{{{ inventory_dir }}}}/{self._package}",
            "dqlite_py_k3s_installer": "{{ inventory_dir }}/k3s-install.sh",
            "dqlite_py_flags": dict.fromkeys(self._removed_flags) | self.flags(),
            "dqlite_py_k3s_config": settings.k3s_settings(site.row, has_typo=self.has_typo),
            "dqlite_py_environment": self.variables(),
            "dqlite_py_allow_downtime": sum((one.path / _DATA).exists() for one in site.servers) == 1,
        }
        if site.row["virtual-ip"] == "yes":
            variables["dqlite_py_virtual_ip"] = settings.VIRTUAL_IP
        hosts = {one.name: {"ansible_host": f"10.0.0.{one.name[1:]}"} for one in site.servers}
        (self._home / "inventory.json").write_text(json.dumps({"server": {"hosts": hosts, "vars": variables}}))
        site.note(f"the inventory has {json.dumps(variables)}")
        self.execute(site.control, f"{_ANSIBLE} playbook -i inventory.json dqlite_py.k3s.{playbook} {options}", {})
        self.invocations |= {one.name: invocation_id(one) for one in site.servers}
