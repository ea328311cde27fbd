"""The workloads, which generate requests. Every module of this package is searched for them.

The suffix ``-tls`` runs any workload under mutual TLS. The matrix includes some such variants.
"""

from __future__ import annotations

import importlib
import pkgutil

from jepsen.workloads.workload import Workload

TLS = "-tls"
TLS_IN_MATRIX = ("kv", "register")


def plain_workloads() -> dict[str, type[Workload]]:
    """Return every workload by its name."""
    found: dict[str, type[Workload]] = {}
    for module in pkgutil.iter_modules(__path__):
        for value in vars(importlib.import_module(f"{__name__}.{module.name}")).values():
            if isinstance(value, type) and issubclass(value, Workload) and value is not Workload:
                found[value.name] = value
    return dict(sorted(found.items()))


def all_workloads() -> list[str]:
    """Return the names of the matrix's workloads."""
    plain = [name for name, workload in plain_workloads().items() if workload.in_matrix]
    return sorted([*plain, *(name + TLS for name in TLS_IN_MATRIX)])


def find_workload(name: str) -> type[Workload]:
    """Return the workload of a name, with or without ``-tls``; raises KeyError."""
    return plain_workloads()[name.removesuffix(TLS)]


def under_tls(name: str) -> bool:
    """Return whether a workload name selects mutual TLS."""
    return name.endswith(TLS)
