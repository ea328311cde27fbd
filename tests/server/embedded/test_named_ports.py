"""An embedded member opens only the ports that its program names."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from dqlite_py import Node
from dqlite_py.errors import InvalidSetting, StartRefused
from harness.embedded import node, url

pytestmark = pytest.mark.process

LISTENING = "0A"


def listening_ports():
    """Return the TCP ports on which this process listens."""
    files = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            files.add(os.readlink(descriptor))
    rows = [line.split() for table in Path("/proc/self/net").glob("tcp*") for line in table.read_text().splitlines()]
    return {int(row[1][-4:], 16) for row in rows if row[3] == LISTENING and f"socket:[{row[9]}]" in files}


@pytest.mark.core
@pytest.mark.parametrize("names", [(), ("listen_client_urls",), ("listen_peer_urls",)])
def test_a_node_listens_only_where_it_is_told_to(tmp_path, names):
    before, urls = listening_ports(), {name: url() for name in names}
    for expected in (1, 2):  # a restart must not fall back to a default either
        with Node(tmp_path / "data", **urls) as member, closing(member.connect("app", create=True)) as connection:
            connection.executescript("CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)")
            assert connection.execute("SELECT count(*) FROM t").fetchone() == (expected,)
            assert listening_ports() - before == {urlsplit(one).port for one in urls.values()}


def test_two_nodes_without_ports_do_not_disturb_each_other(tmp_path):
    with Node(tmp_path / "a") as first, Node(tmp_path / "b") as second:
        assert first.ready(60)
        assert second.ready(60)


def test_a_member_of_a_cluster_must_name_both_ports(tmp_path):
    first_url, peer_url = url(), url()
    for named in ("listen_client_urls", "listen_peer_urls"):
        with pytest.raises(InvalidSetting, match="listen_peer_urls"):
            Node(tmp_path / "n2", server=first_url, token="secret", **{named: url()})
    first = {"name": "n1", "token": "secret", "listen_client_urls": first_url}
    with Node(tmp_path / "n1", **first), pytest.raises(StartRefused, match="listen_peer_urls"):
        node(tmp_path, "n2", server=first_url).start()
    with Node(tmp_path / "n1", **first, listen_peer_urls=peer_url), node(tmp_path, "n2", server=first_url) as second:
        assert second.ready(60)
    with pytest.raises(StartRefused, match="listen_peer_urls"):
        Node(tmp_path / "n1", **first).start()
