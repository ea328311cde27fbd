"""Reads the state of a machine, in the fields of ``planning.Machine``. It changes nothing and returns no secret."""

from __future__ import annotations

import os
import re

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.dqlite_py.k3s.plugins.module_utils import machine, package

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm"}


def _has_served_k3s() -> bool:
    """These files tell even if a data disk is not mounted. The second exists until k3s's first start has succeeded."""
    return (machine.SETTINGS / "k3s-tokens").exists() and not (machine.SETTINGS / "k3s-untried-flags").exists()


def main() -> None:
    """Run the module."""
    module = AnsibleModule({}, supports_check_mode=True)
    k3s = machine.find_program(module, "k3s", required=False)
    version = re.search(r"version (\S+)", module.run_command([k3s, "--version"])[1] if k3s else "")
    has_server, has_agent = (
        machine.unit_property(module, unit, "LoadState") != "not-found"
        for unit in (machine.SERVER_UNIT, machine.AGENT_UNIT)
    )
    is_agent_joining = machine.AGENT_RECORD.exists() and not machine.AGENT_RECORD.read_text()
    member_state = machine.unit_property(module, machine.MEMBER_UNIT, "ActiveState")
    state = {
        "architecture": _ARCHITECTURES.get(os.uname().machine, os.uname().machine),
        "has_program": bool(machine.find_program(module, "dqlite-py", required=False)),
        "package_version": package.installed_version(module),
        "package_sha256": package.installed_sha256(module),
        "contents_sha256": package.contents_sha256(module),
        "is_package_incomplete": package.is_incomplete(module),
        "cluster_id": machine.identity(module, "cluster_id"),
        "has_cluster_init": bool({"--cluster-init", "--cluster-init=true"} & {*machine.saved_flags()}),
        "is_joining": (machine.SETTINGS / "joining").exists() or is_agent_joining,
        "is_member_running": member_state == "active",
        "is_member_failing": member_state in ("activating", "failed"),
        "k3s_path": k3s or "/usr/local/bin/k3s",
        "k3s_version": version[1] if version else "",
        "k3s_sha256": module.sha256(k3s) if k3s else "",
        "has_k3s_server": has_server and not (machine.SETTINGS / "k3s-install.sh").exists(),
        "has_k3s_agent": has_agent,
        "has_k3s_data": (machine.K3S_DATA / "token").exists() or _has_served_k3s(),
        "has_k3s_settings": (machine.K3S_SETTINGS / "config.yaml.d/ansible.yaml").exists(),
        "is_k3s_active": machine.is_active(module, machine.SERVER_UNIT),
        "is_k3s_running": machine.is_k3s_running(machine.AGENT_UNIT if has_agent else machine.SERVER_UNIT),
    }
    module.exit_json(changed=False, machine=state)


if __name__ == "__main__":
    main()
