"""Certificates for test machines, created by the commands in the manual."""

from __future__ import annotations

import shutil

from harness.machines import Machines
from tests.docs.pages import DOCS, code_blocks


def create_certificates(machines: Machines) -> None:
    """Create the certificates of tls.md, and copy each machine's files to it."""
    first = machines.all[0]
    make = next(one for one in code_blocks(DOCS / "tls.md") if "openssl req -x509" in one.text)
    assert first.run(make.text).returncode == 0
    for number, machine in enumerate(machines.all, 1):
        for file in [*first.folder.glob("c*.*"), *first.folder.glob(f"10.0.0.{number}/*")]:
            if not (machine.folder / file.name).exists():
                shutil.copy(file, machine.folder)
