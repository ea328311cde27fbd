"""Installs a k3s agent with k3s's own script, and restarts it if its binary or its settings have changed."""

from __future__ import annotations

import hashlib

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.dqlite_py.k3s.plugins.module_utils import machine

ARGUMENTS = {
    "url": {},
    "token": {"no_log": True},
    "variables": {"type": "dict", "default": {}, "no_log": True},
    "k3s_installer": {},
    "is_offline": {"type": "bool"},
    "has_new_files": {"type": "bool"},  # in check mode they are not in place
    "start_timeout_s": {"type": "int", "required": True},
}
_SETTINGS = ("config.yaml", "config.yaml.d/*.y*ml", "registries.yaml")


def _digest(module: AnsibleModule) -> str:
    settings = sorted(str(path) for pattern in _SETTINGS for path in machine.K3S_SETTINGS.glob(pattern))
    digests = [module.sha256(path) for path in (machine.find_program(module, "k3s"), *settings)]
    return hashlib.sha256(repr(digests).encode()).hexdigest()


def _record(digest: str) -> None:
    """Unlike a handler, the record survives an interrupted run."""
    machine.K3S_SETTINGS.mkdir(parents=True, exist_ok=True)
    machine.AGENT_RECORD.touch(0o600)
    machine.AGENT_RECORD.write_text(digest)


def main() -> None:
    """Run the module."""
    module = AnsibleModule(ARGUMENTS, supports_check_mode=True)
    installer, timeout_s = module.params["k3s_installer"], module.params["start_timeout_s"]
    is_current = (
        not (installer or module.params["has_new_files"])
        and machine.is_k3s_running(machine.AGENT_UNIT)
        and machine.read_text(machine.AGENT_RECORD) == _digest(module)
    )
    if is_current or module.check_mode:
        module.exit_json(changed=not is_current)
    if installer:
        _record("")
        own = {"K3S_URL": module.params["url"], "K3S_TOKEN": module.params["token"], "INSTALL_K3S_SKIP_START": "true"}
        machine.run(module, ["sh", installer], {**machine.installer_variables(module), **own}, timeout_s)
    else:
        _record("restarting")  # after a failure, the agent may have started with other files than the recorded ones
    digest = _digest(module)
    machine.run(module, ["systemctl", "restart", machine.AGENT_UNIT], timeout_s=timeout_s)
    machine.wait_for_k3s(module, machine.AGENT_UNIT, timeout_s)
    _record(digest)
    module.exit_json(changed=True)


if __name__ == "__main__":
    main()
