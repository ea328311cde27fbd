"""docs/migration.md, run with a k3s database and with a running etcd."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from harness.machines import Machines
from harness.products import etcd_binary
from tests.admin.transfer.kine_writer import KineWriter, list_at_revision
from tests.docs.certificates import create_certificates
from tests.docs.pages import DOCS, PAGE_REQUIREMENTS, PageRunner, code_blocks
from tests.kit.requirements import ETCD, requires

ROWS = 2000


@pytest.mark.process
def test_everything_moves_as_the_page_says(tmp_path: Path) -> None:
    requires(*PAGE_REQUIREMENTS)
    requires(ETCD)
    with Machines(4, tmp_path) as machines:
        create_certificates(machines)
        first, *_, last = machines.all
        with closing(KineWriter(first.folder / "state.db", seed=3)) as writer:
            writer.write_random_rows(ROWS)
            live = sum(row[0].startswith("/registry/") for row in list_at_revision(writer.connection, ROWS))
        last.serve(
            f"{etcd_binary('etcd')} --listen-client-urls http://0.0.0.0:2379 "
            "--advertise-client-urls http://10.0.0.4:2379"
        )
        last.wait_for()
        typist = PageRunner(machines)
        typist.run_page(DOCS / "migration.md")
        etcdctl = "etcdctl --endpoints https://10.0.0.2:2379 --cacert ca.crt --cert client.crt --key client.key"
        done = machines.all[1].run(f"{etcdctl} get /registry/ --prefix --count-only -w fields")
        assert f'"Count" : {live}' in done.stdout, done
        # The package's etcdutl wrapper on the path does not start, but its binary does.
        (restore,) = (one for one in code_blocks(DOCS / "migration.md") if one.text.startswith("etcdutl"))
        done = machines.all[0].run(restore.text.replace("etcdutl", etcd_binary("etcdutl"), 1))
        assert done.returncode == 0, done
