"""Whole Debian machines, each with its own kernel and disk, under QEMU's software emulation."""
