"""Clears outdated addresses from this machine's Kubernetes Node. k3s's unit runs this module after each start.

k3s exits a few seconds after its start if its Node lists an address that the machine lacks. Its cloud
controller would correct the list, but when all servers have moved, none may run long enough to get that
controller's lease. The kubelet fills an empty list by itself.

The module imports little, because it must finish before k3s exits. Otherwise the next start repeats it.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from dqlite_py.lib.system.interfaces import Network, read_network
from dqlite_py.lib.system.tls.trust import verifying_context

_TIMEOUT_S: Final = 10.0


def outdated_addresses(node: Mapping[str, Any], network: Network) -> list[str]:
    """Return the internal addresses that k3s's cloud controller gave a Node, and that the machine lacks."""
    if not node.get("spec", {}).get("providerID", "").startswith("k3s://"):
        return []
    internal = (one["address"] for one in node["status"].get("addresses", ()) if one["type"] == "InternalIP")
    return [address for address in internal if network.interface_with(address) is None]


def _connect_as_kubelet(api_url: str, agent_directory: Path) -> HTTPSConnection:
    context = verifying_context(ca_file=str(agent_directory / "server-ca.crt"))
    context.load_cert_chain(agent_directory / "client-kubelet.crt", agent_directory / "client-kubelet.key")
    return HTTPSConnection(urlsplit(api_url).netloc, context=context, timeout=_TIMEOUT_S)


def _call(api: HTTPSConnection, method: str, path: str, body: object = None) -> dict[str, Any]:
    """Return the response's object, which is empty if a GET finds none. Raises OSError or HTTPException."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    api.request(method, path, None if body is None else json.dumps(body), {"Content-Type": kind})
    response = api.getresponse()
    content = response.read()
    if (method, response.status) == ("GET", HTTPStatus.NOT_FOUND):
        return {}
    if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
        raise HTTPException(f"{method} {path}: {response.status} {response.reason}")
    return dict(json.loads(content))


def clear_outdated_addresses(api_url: str, agent_directory: Path) -> None:
    """Empty the Node's list of addresses if one is outdated. Raises OSError or HTTPException."""
    with closing(_connect_as_kubelet(api_url, agent_directory)) as api:
        review = _call(api, "POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", {})
        name = review["status"]["userInfo"]["username"].removeprefix("system:node:")
        if outdated := outdated_addresses(_call(api, "GET", f"/api/v1/nodes/{name}"), read_network()):
            _call(api, "PATCH", f"/api/v1/nodes/{name}/status", {"status": {"addresses": None}})
            sys.stderr.write(f"dqlite-py: removed the outdated address {', '.join(outdated)} from the node {name}\n")


def main(api_url: str, agent_directory: str) -> str | None:
    """Clear the outdated addresses of this machine's node; return an error message if that fails."""
    try:
        clear_outdated_addresses(api_url, Path(agent_directory))
    except (OSError, HTTPException) as error:
        return f"dqlite-py: cannot check the addresses of this machine's Kubernetes node: {error}"
    return None
