"""Run SQLAlchemy's dialect compliance suite on the dialects.

``python -m tests.interop.alchemy [--members N] [--asyncio] [--part] [PYTEST ARGUMENT...]``. Without
``--members``, the suite runs against the fake SQL service in this process.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.processes import Cluster
from tests.kit.fakes.sql import FakeSql

HERE = Path(__file__).resolve().parent


@contextmanager
def servers(members: int) -> Iterator[list[str]]:
    """Yield the addresses of a new cluster, or of the fake service if ``members`` is 0."""
    if members:
        with Cluster(size=members) as cluster:
            yield cluster.start().endpoints
    else:
        with FakeSql() as fake:
            yield [fake.address]


def main(arguments: list[str]) -> int:
    """Run the command line; return pytest's exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.interop.alchemy", description=__doc__)
    parser.add_argument("--members", type=int, default=0, help="of a real cluster; 0: the double")
    parser.add_argument("--asyncio", action="store_true", help="dqlite+aio:// in place of dqlite://")
    parser.add_argument("--part", action="store_true", help="only what takes seconds")
    options, rest = parser.parse_known_args(arguments)
    with servers(options.members) as addresses:
        hosts = "&".join(f"host={address}" for address in addresses)
        name = "dqlite+aio" if options.asyncio else "dqlite"
        url = f"{name}:///alchemy?create=true&{hosts}"
        command = [sys.executable, "-m", "pytest", "-c", str(HERE / "setup.cfg")]
        tests = HERE / ("part.py" if options.part else "suite.py")
        command += ["--rootdir", str(HERE), str(tests), "--dburi", url, "-q", *rest]
        return subprocess.run(command, check=False, cwd=HERE.parents[2]).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
