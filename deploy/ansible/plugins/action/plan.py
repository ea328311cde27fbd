"""Collects the inventory and the inspections on the control node, and returns the plan of ``planning``."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from ansible.module_utils.parsing.convert_bool import boolean
from ansible.plugins.action import ActionBase
from ansible.utils.display import Display
from ansible.utils.hashing import secure_hash
from ansible_collections.dqlite_py.k3s.plugins.plugin_utils.package_files import contents_sha256
from ansible_collections.dqlite_py.k3s.plugins.plugin_utils.planning import Host, Machine, Refused, Software, plan

_FILES = ("package", "k3s_binary", "k3s_installer", "k3s_images")


class ActionModule(ActionBase):
    """The action ``dqlite_py.k3s.plan``."""

    _VALID_ARGS = frozenset(("playbook", "allow_downtime"))
    _requires_connection = False

    def run(self, tmp: None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return the plan, or a failure that ends the playbook."""
        super().run(tmp, task_vars)
        try:
            allow_downtime = boolean(self._task.args["allow_downtime"])
            result = plan(self._task.args["playbook"], list(self._hosts(task_vars)), allow_downtime=allow_downtime)
        except Refused as error:
            return {"failed": True, "msg": str(error)}
        for text in result["notices"]:
            Display().warning(text)
        return {"changed": False, **result}

    def _hosts(self, variables: Mapping[str, Any]) -> Iterator[Host]:
        servers, agents = (variables["groups"].get(name, []) for name in ("server", "agent"))
        if both := {*servers} & {*agents}:
            raise Refused(f"Remove {', '.join(sorted(both))} from the group `agent`; a server runs pods too")
        selected, states = variables["ansible_play_hosts_all"], _inspected(variables)
        for name in (*servers, *(agent for agent in agents if agent in selected)):
            own, state = variables["hostvars"][name], states.get(name)
            software = Software() if self._task.args["playbook"] == "reboot" else _software(own)
            yield Host(name, name in servers, name in selected, Machine(**state) if state else None, software)


def _inspected(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of each machine that could be inspected. A selected host that has failed has none."""
    results = {}
    for name in variables["ansible_play_hosts"]:
        own = variables["hostvars"][name]
        results[name] = own["dqlite_py_inspection"]
        results.update(
            (other["item"], other)
            for other in own["dqlite_py_other_inspections"].get("results", [])
            if "machine" in other
        )
    return {name: result["machine"] for name, result in results.items()}


def _software(variables: Mapping[str, Any]) -> Software:
    values = {name: str(variables.get(f"dqlite_py_{name}") or "") for name in (*_FILES, "k3s_version")}
    for name in _FILES:
        # Ansible would resolve a relative path inside this collection.
        if values[name] and not (os.path.isabs(values[name]) and os.path.isfile(values[name])):
            raise Refused(f"dqlite_py_{name}: {values[name]} is not the absolute path of a file on the control node")
    if values["k3s_binary"] and values["k3s_version"]:
        raise Refused("Set only one of dqlite_py_k3s_binary and dqlite_py_k3s_version")
    digests = {"package_sha256": _sha256(values["package"]), "k3s_sha256": _sha256(values["k3s_binary"])}
    return Software(**values, **digests, contents_sha256=values["package"] and contents_sha256(values["package"]))


@cache  # for the one task that this process runs
def _sha256(path: str) -> str:
    return path and secure_hash(path, hashlib.sha256)
