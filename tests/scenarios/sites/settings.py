"""The flags and the settings of k3s that a site's options stand for. This module is pure."""

from __future__ import annotations

import math

from harness.bucket import BUCKET
from tests.scenarios.sites.pairs import Row

DEFAULT_DIRECTORY = "/var/lib/dqlite-py/data-snapshots"
DIRECTORY = "/var/backups/edge"
MOUNT_POINT = "/mnt/share"
LOG_FILE = "/var/log/dqlite-py/server.log"
METRICS_PORT = 9381
TLS_NAME = "datastore.site.test"
VIRTUAL_IP = "10.0.0.100"
K3S_TOKEN = "token-of-the-operator"
QUOTA_BYTES = 32 << 20
MAX_TXN_OPS = 40
MAX_AGE_S = 90
DEFAULT_RETENTION = 5
EVENT_TTL = "35m0s"
NODE_PORTS = "20000-22767"
MISTYPED_FLAG = "leader-elekt"
# A joining server has to be given these. It inherits the others.
OWN_FLAGS = ("listen-metrics-urls", "log-outputs", "tls-san")


def destinations(row: Row, prefix: str) -> list[str]:
    """Return where a site saves its backups. ``prefix`` is the site's own within the bucket."""
    places = {"default": DEFAULT_DIRECTORY, "directory": DIRECTORY, "share": f"{MOUNT_POINT}/edge"}
    places["share-at-default"] = DEFAULT_DIRECTORY
    first = places.get(row["destination"], f"s3://{BUCKET}/{prefix}/main")
    return [first, f"s3://{BUCKET}/{prefix}/mirror"] if row["mirror"] == "bucket" else [first]


def server_flags(row: Row, prefix: str, recipient: str) -> dict[str, str]:
    """Return the flags of each server, without their dashes."""
    places = destinations(row, prefix)
    # Several sites share the machine's cores, and no schedule is more frequent.
    flags = {"heartbeat-interval": "300", "election-timeout": "3000", "snapshot-schedule": "* * * * *"}
    by_option = {
        ("mirror", "bucket"): {"snapshot-mirror": places[-1]},
        ("encryption", "yes"): {"snapshot-recipients": recipient},
        ("retention", "1"): {"snapshot-retention": "1"},
        ("retention", "2"): {"snapshot-retention": "2"},
        ("retention", "max-age"): {"snapshot-max-age": f"{MAX_AGE_S}s"},
        ("archive", "changes"): {"snapshot-changes": "10s"},
        ("archive", "off"): {"snapshot-history": "0"},
        ("limits", "given"): {"quota-backend-bytes": str(QUOTA_BYTES), "max-txn-ops": str(MAX_TXN_OPS)},
        ("old-data", "long-history"): {"quota-backend-bytes": str(QUOTA_BYTES)},  # it need not have 2 GiB
        ("monitoring", "given"): {"listen-metrics-urls": f"http://localhost:{METRICS_PORT}", "log-outputs": LOG_FILE},
        ("tls-san", "yes"): {"tls-san": TLS_NAME},
    }
    for option in row.items():
        flags |= by_option.get(option, {})
    return flags if places[0] == DEFAULT_DIRECTORY else flags | {"snapshot-dir": places[0]}


def retention_limits(row: Row) -> tuple[float, float]:
    """Return the number of snapshots that a server keeps, and their greatest age in seconds or else 0."""
    limits = {"default": (DEFAULT_RETENTION, 0), "1": (1, 0), "2": (2, 0), "max-age": (math.inf, MAX_AGE_S)}
    return limits[row["retention"]]


def k3s_settings(row: Row, *, has_typo: bool = False) -> dict[str, object]:
    """Return the operator's settings of k3s."""
    by_option: dict[str, dict[str, object]] = {
        "no": {},
        "own": {"kube-apiserver-arg": [f"event-ttl={EVENT_TTL}"]},
        "shared": {"service-node-port-range": NODE_PORTS},
    }
    return by_option[row["k3s-setting"]] | ({"kube-scheduler-arg": [f"{MISTYPED_FLAG}=true"]} if has_typo else {})
