"""The settings that a member offers to joining machines. They contain no secret."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

TIMING_FLAGS: Final = ("heartbeat-interval", "election-timeout", "pre-vote")
DESTINATION_FLAGS: Final = ("snapshot-dir", "snapshot-mirror")
RETENTION_FLAGS: Final = ("snapshot-retention", "snapshot-max-age")
ARCHIVE_FLAGS: Final = ("snapshot-changes", "snapshot-history")
BACKUP_FLAGS: Final = (*DESTINATION_FLAGS, *RETENTION_FLAGS, *ARCHIVE_FLAGS, "snapshot-schedule", "snapshot-recipients")
INHERITED_FLAG: Final = re.compile(
    "|".join((*TIMING_FLAGS, *BACKUP_FLAGS))
    + "|snapshot-(count|catchup-entries)|quota-backend-bytes|auto-compaction-[a-z]+"
    "|max-(learners|request-bytes|txn-ops|concurrent-streams)|grpc-keepalive-[a-z-]+|watch-progress-notify-interval"
    "|sql-([a-z]+-timeout|min-cpu-percent)|corrupt-check-time|page-check-rate|auth-token-ttl|bcrypt-cost|cluster-name"
)
PUBLIC_VARIABLES: Final = "AWS_((DEFAULT_)?REGION|ENDPOINT_URL(_S3)?|[A-Z]+_CHECKSUM_[A-Z]+|EC2_METADATA_DISABLED)"
PROXY_VARIABLES: Final = "(?i:(https?|no)_proxy)"
S3_VARIABLES: Final = rf"AWS_\w*|{PROXY_VARIABLES}"  # all that decide how a process reaches a bucket
K3S_VERSION_FILE: Final = "/run/dqlite-py.k3s-version"  # k3s's unit writes it at each start


@dataclass(frozen=True, slots=True)
class Offer:
    """The settings with which one member runs."""

    flags: Mapping[str, str] = field(default_factory=dict)  # by name, and only those that were set
    mount_points: Mapping[str, str] = field(default_factory=dict)  # of destinations on other disks, by flag name
    variables: Mapping[str, str] = field(default_factory=dict)
    secret_names: Sequence[str] = ()  # the other variables for S3
    k3s_release: str = ""
    backup_mounts: Sequence[str] = ()  # those of its destinations in the mount table, which includes bind mounts


def s3_variables(environment: Mapping[str, str], names: str = S3_VARIABLES) -> dict[str, str]:
    """Return the variables for S3 that have a value. ``names`` is the pattern of a subset."""
    return {name: value for name, value in environment.items() if value and re.fullmatch(names, name)}


def find_k3s_release(text: str) -> str:
    """Return the first release of k3s that a text names, such as v1.35.1+k3s1; or ""."""
    match = re.search(r"\bv\d+\.\d+\.\d+(-rc\d+)?\+k3s\d+\b", text)
    return match[0] if match else ""
