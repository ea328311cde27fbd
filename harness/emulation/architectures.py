"""The kinds of machines that can be emulated."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Architecture:
    name: str  # as `uname -m` prints it
    debian_name: str
    kernel_package: str
    page_bytes: int
    emulator: str
    board: str
    cpu: str
    console: str


X86_64 = Architecture(
    name="x86_64",
    debian_name="amd64",
    kernel_package="linux-image-amd64",
    page_bytes=4096,
    emulator="qemu-system-x86_64",
    board="q35",
    cpu="Westmere",  # like many small servers, it has no AVX
    console="ttyS0",
)
# This is the CPU and the page size of a Raspberry Pi 5.
ARM64 = Architecture(
    name="aarch64",
    debian_name="arm64",
    kernel_package="linux-image-arm64-16k",
    page_bytes=16384,
    emulator="qemu-system-aarch64",
    board="virt",
    cpu="cortex-a76",
    console="ttyAMA0",
)
# This is the CPU of a Raspberry Pi 2.
ARMV7 = Architecture(
    name="armv7l",
    debian_name="armhf",
    kernel_package="linux-image-armmp",
    page_bytes=4096,
    emulator="qemu-system-arm",
    board="virt,highmem=off",
    cpu="cortex-a7",
    console="ttyAMA0",
)
