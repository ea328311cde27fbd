"""A real server checks a database within the limits for SQL statements, whatever its columns compute."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

import dqlite_py
from harness.etcd_client import RpcFailed
from harness.memory import peak_bytes
from harness.processes import Cluster, eventually
from harness.products import Dqlite
from tests.kit.check import check
from tests.kit.clients.scraping import page

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

HAS_SCRUBBED = re.compile(r"^dqlite_pages_checked_timestamp_seconds [1-9]", re.MULTILINE)


def test_a_huge_generated_column_does_not_exhaust_the_memory(tmp_path: Path) -> None:
    with Cluster(Dqlite(), size=1, directory=tmp_path) as cluster:
        (server,) = cluster.start().members
        url = f"dqlite://{server.address.client}/app?create=true"
        with closing(dqlite_py.connect(url, autocommit=True)) as connection:
            connection.execute("CREATE TABLE t (n)")
            connection.execute("INSERT INTO t VALUES (1)")
            check(server.client, checkpoint=True)
            connection.execute("UPDATE t SET n = 300000000")
            connection.execute("ALTER TABLE t ADD COLUMN v TEXT AS (hex(zeroblob(n)))")
        assert server.terminate() == 0
        checksum_files = list(Path(server.address.data_dir).rglob("*.sums"))
        assert len(checksum_files) == 2
        for path in checksum_files:  # so the scrubber has to check the structure
            path.unlink()
        server.start()
        eventually(lambda: HAS_SCRUBBED.search(page(server, "/metrics")[1]), "the scrubber's first pass", 60)
        with pytest.raises(RpcFailed, match="request timed out"):
            check(server.client, checkpoint=False)
        assert peak_bytes(server.pid) < 512 << 20
        server.client.put(b"still", b"serving")
