"""Runs ``dqlite-py sql`` on a database of a cluster."""

from __future__ import annotations

import subprocess
import sys


def shell(cluster, url, *words, typed=""):
    name = url.rpartition("/")[2].partition("?")[0]
    where = ["--endpoints", f"http://{cluster.endpoints[0]}"]
    command = [sys.executable, "-m", "dqlite_py", "sql", name, *words, *where]
    return subprocess.run(command, input=typed, capture_output=True, text=True, check=True).stdout
