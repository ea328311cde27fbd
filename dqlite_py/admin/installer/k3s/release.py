"""Finds the release of k3s that a cluster runs in its Node objects. This module needs installed packages."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from dqlite_py.etcd import kubernetes
from dqlite_py.lib.config.inheritance import find_k3s_release
from dqlite_py.pb import kubernetes_pb2

NODES_PREFIX: Final = kubernetes.prefix_of("nodes")
SERVER_LABEL: Final = "node-role.kubernetes.io/control-plane"


def release_of_servers(nodes: Iterable[bytes]) -> str:
    """Return the release that most servers report, or "". A tie goes to the newest, because k3s has no downgrade."""
    counts: Counter[str] = Counter()
    for node in filter(None, map(kubernetes.parse_object, nodes)):
        with suppress(DecodeError):
            release = find_k3s_release(node.read(kubernetes_pb2.Node).status.node_info.kubelet_version)
            if release and SERVER_LABEL in node.metadata.labels:
                counts[release] += 1
    return max(counts, key=lambda one: (counts[one], [*map(int, re.findall(r"\d+", one))]), default="")
