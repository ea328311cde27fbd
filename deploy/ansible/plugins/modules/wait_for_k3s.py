"""Waits until the k3s of a machine that has booted runs, and fails with k3s's error otherwise."""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.dqlite_py.k3s.plugins.module_utils import machine

UNITS = {"server": machine.SERVER_UNIT, "agent": machine.AGENT_UNIT}
ARGUMENTS = {"role": {"choices": [*UNITS], "required": True}, "timeout_s": {"type": "int", "required": True}}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(ARGUMENTS)
    machine.wait_for_k3s(module, UNITS[module.params["role"]], module.params["timeout_s"])
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
