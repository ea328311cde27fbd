"""Installs the package of dqlite-py, which restarts a running member."""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.dqlite_py.k3s.plugins.module_utils import package

ARGUMENTS = {"path": {"required": True}}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(ARGUMENTS, supports_check_mode=True)
    if not module.check_mode:
        package.install(module, module.params["path"])
    module.exit_json(changed=True)


if __name__ == "__main__":
    main()
