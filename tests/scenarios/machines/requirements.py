"""The markers of all tests on emulated machines."""

from __future__ import annotations

import pytest

from tests.admin.installer.packages import PACKAGE_TOOLS
from tests.kit.requirements import NETWORK_NAMESPACES, TUN_DEVICE, program

PACKAGES_BY_PROGRAM = {
    "qemu-system-x86_64": "qemu-system-x86",
    "qemu-system-aarch64": "qemu-system-arm",
    "mmdebstrap": "mmdebstrap",
    "depmod": "kmod",
    "mkfs.ext4": "e2fsprogs",
    "cpio": "cpio",
    "curl": "curl",
    "xz": "xz-utils",
}
MARKERS = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(10_800),  # k3s may have to be built
    pytest.mark.requires(
        NETWORK_NAMESPACES, TUN_DEVICE, *PACKAGE_TOOLS, *(program(*pair) for pair in PACKAGES_BY_PROGRAM.items())
    ),
]
