"""The datastores on which the outside suites run: this server, and the real etcd as the control."""

from __future__ import annotations

from typing import Final

from harness.products import NEWER_ETCD, Dqlite, Etcd, Product, etcd_binary

DATASTORES: Final = ("dqlite_py", "etcd")


def datastore(name: str) -> Product:
    """Return the product with this name. Builds etcd if necessary, and raises NotBuilt without Go."""
    if name == "dqlite_py":
        return Dqlite()
    etcd_binary("etcd", NEWER_ETCD, build=True)
    return Etcd(NEWER_ETCD)
