"""Checks that under mutual TLS no client is served without a valid certificate.

The clients of a workload all have valid certificates, so this check sends its own requests.
"""

from __future__ import annotations

from collections.abc import Iterable

from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.checkers.result import Result
from jepsen.history import HistoryWriter
from jepsen.nodes.certificates import Certificates
from jepsen.nodes.process import NodeProcess

TIMEOUT_S = 3.0


def check_invalid_clients(nodes: Iterable[NodeProcess], certificates: Certificates, history: HistoryWriter) -> Result:
    """Send a request to every member with each kind of invalid credentials.

    Every request that is served is a violation and is recorded in the history.
    """
    result = Result("strangers")
    for node in nodes:
        for kind, credentials in certificates.invalid_credentials().items():
            client = EtcdClient(node.address.client, credentials)
            result.operations += 1
            try:
                revision = client.revision(timeout_s=TIMEOUT_S)
            except RpcFailed:
                continue
            finally:
                client.close()
            event = history.nemesis("stranger", "none", f"{kind}, by {node.name}")
            text = f"{node.name} returned the revision {revision} to {kind}"
            result.add("served without a good certificate", text, indexes=[event.index])
    return result
