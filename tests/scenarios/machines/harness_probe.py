"""Uses the harness within an emulated machine.

Usage: python -m tests.scenarios.machines.harness_probe FUNCTION [FILE]...
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from harness.cgroups import CpuCgroup, MemoryCgroup
from harness.ledger import ResourceLedger
from harness.systemd.machine import booted
from tests.admin.installer.k3s_pods import assert_pods_start
from tests.admin.installer.k3s_servers import K3S_NODES, copy_k3s, wait_for_nodes, without_download
from tests.kit.requirements import requires


def limit_resources() -> None:
    with closing(ResourceLedger.claim()) as ledger:
        memory = MemoryCgroup("probe-memory", 32 * 2**20, ledger)
        for size, exit_code in (("8M", 0), ("64M", -9)):
            allocate = ["dd", "if=/dev/zero", "of=/dev/null", "count=1", f"bs={size}"]
            assert subprocess.run([*memory.launcher, *allocate], check=False).returncode == exit_code
        assert memory.oom_kills() == 1
        cpu = CpuCgroup("probe-cpu", 0.25, ledger)
        subprocess.run([*cpu.launcher, *allocate], check=True)
        assert cpu.throttled_periods() > 0
    assert not (memory.path.exists() or cpu.path.exists())


def run_k3s_node(k3s: str) -> None:
    """Run the binary ``k3s`` from /mnt. The node sees this machine's /usr, in which the package must be installed."""
    requires(*K3S_NODES)
    folder = Path(tempfile.mkdtemp(dir="/var/tmp"))
    # The installers would spend minutes on checksums of the binary itself.
    (folder / "k3s").write_text(f'#!/bin/bash\nexec -a "$0" {k3s} "$@"\n')
    (folder / "k3s").chmod(0o755)
    with booted(1, folder) as (node,):
        node.shared["/mnt"] = Path("/mnt")
        try:
            copy_k3s(node, folder / "k3s")
            node.check_output(without_download("dqlite-py service install --k3s --cluster-init"))
            wait_for_nodes([node])
            assert_pods_start([node])
        finally:
            print(node.logs())
    assert not node.cgroup.exists()


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
