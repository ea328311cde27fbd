"""The requirements of the machine that runs the sites."""

from __future__ import annotations

from importlib.util import find_spec

from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.kit.requirements import UPLINK, Requirement, program

SITES = (
    *SYSTEMD_MACHINES,
    *UPLINK,
    program("age-keygen", "age"),
    program("curl", "curl"),
    program("dpkg-deb", "dpkg"),
    program("dropbear", "dropbear-bin", also_in=["/usr/sbin"]),
    program("keepalived", "keepalived", also_in=["/usr/sbin"]),
    program("openssl", "openssl"),
    program("ssh", "openssh-client"),
    Requirement("python:ansible", lambda: "" if find_spec("ansible") else "install the extra that lists ansible-core"),
)
