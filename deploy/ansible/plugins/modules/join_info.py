"""Returns the URLs at which a new machine joins this server. With ``role``, it returns a token: set no_log."""

from __future__ import annotations

import json
from urllib.parse import urlsplit

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.dqlite_py.k3s.plugins.module_utils import machine

ARGUMENTS = {"role": {"choices": ["server", "agent"]}, "virtual_ip": {"default": ""}}


def main() -> None:
    """Run the module."""
    module = AnsibleModule(ARGUMENTS, supports_check_mode=True)
    program = machine.find_program(module, "dqlite-py")
    if module.params["role"] == "server":
        module.exit_json(changed=False, token=machine.run(module, [program, "service", "token"]).strip())
    if module.params["role"] == "agent":
        module.exit_json(changed=False, token=(machine.K3S_DATA / "agent-token").read_text().strip())
    members = json.loads(machine.run(module, [program, "member", "list", "-o", "json"]))
    own_id, virtual_ip = machine.identity(module, "member_id"), module.params["virtual_ip"]
    url = next(member["client_urls"][0] for member in members if member["id"] == own_id)
    host = urlsplit(url).hostname if virtual_ip in ("", "none") else virtual_ip
    module.exit_json(
        changed=False, url=url, k3s_url=f"https://[{host}]:6443" if ":" in host else f"https://{host}:6443"
    )


if __name__ == "__main__":
    main()
