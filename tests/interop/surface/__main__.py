"""``python -m tests.interop.surface`` lists the calls, fields and error texts that no test exercises."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.interop.surface.reasons import load
from tests.interop.surface.recorder import DIRECTORY_VARIABLE, LOG_FILE
from tests.interop.surface.recording import read_recording, stale_exemptions, uncovered

ROOT: Final = Path(__file__).resolve().parents[3]
# The quickest tests that together cover everything. Dropping one shows what only it covered.
TESTS: Final = (
    "tests/server/api",
    "tests/sql/service/changes/test_feed_on_servers.py",
    "tests/interop/conformance/test_auth_differential.py",
    "tests/interop/conformance/test_differential.py",
    "tests/interop/conformance/test_gateway_differential.py",
    "tests/interop/conformance/test_lock_conformance.py",
    "tests/interop/conformance/test_request_limits.py",
    "tests/interop/conformance/test_watch_conformance.py",
    "tests/lib/http/test_client_port_arrivals.py",
    "tests/lib/http/test_grpc_deadlines.py",
    "tests/lib/http/test_grpc_flow.py",
    "tests/lib/http/test_grpc_messages.py",
    "tests/lib/http/test_grpc_metadata.py",
    "tests/lib/http/test_grpc_wire_texts.py",
    "tests/server/api/test_chunked_responses.py",
    "tests/etcd/auth/test_auth_cluster.py",
    "tests/etcd/auth/test_auth_tls.py",
    "tests/replica/test_damaged_page.py::test_a_single_server_with_a_damaged_page_exits_with_the_remedy",
    "tests/replica/test_damaged_page.py::test_a_request_that_needs_a_damaged_page_gets_the_reason",
    "tests/server/api/test_every_call_is_served.py",
    "tests/server/test_flags_on_servers.py::test_a_server_accepts_a_typical_etcd_command_line",
    "tests/server/api/test_json_clients.py",
    "tests/scenarios/abuse/test_resource_limits.py",
    "tests/etcd/concurrency/test_locks_on_servers.py",
    "tests/cluster/test_lost_majority.py::test_an_uncommitted_removal_does_not_block_a_reset",
    "tests/cluster/test_lost_majority.py::test_a_write_forwarded_to_a_dying_leader_has_an_unknown_outcome",
    "tests/cluster/test_lost_majority.py::test_force_new_cluster_serves_and_happens_once",
    "tests/cluster/test_member_calls.py",
    "tests/server/api/test_odd_requests.py",
    "tests/sql/service/test_sql_calls.py",
    "tests/sql/service/test_sql_call_sequences.py",
    "tests/etcd/kv/test_maintenance_on_servers.py",
    "tests/cluster/test_witness.py::test_every_member_list_marks_the_witness",
    "tests/server/api/sql_http/test_sql_over_http.py",
    "tests/server/status/test_status_page.py",
    "tests/server/status/test_usage.py::test_the_status_page_refuses_reports_beyond_its_queue",
)


def record(tests: Sequence[str], folder: Path) -> Path:
    """Run the tests and return the recording; raises CalledProcessError if one fails."""
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.interop.surface.plugin", *tests]
    subprocess.run(command, cwd=ROOT, env={**os.environ, DIRECTORY_VARIABLE: str(folder)}, check=True)
    return folder / LOG_FILE


@contextmanager
def recorded(kept: Path | None, tests: Sequence[str]) -> Iterator[Path]:
    """Yield the path of a recording: the one in the given directory, or a new one of ``tests``."""
    if kept is None:
        with tempfile.TemporaryDirectory(prefix="surface-") as folder:
            yield record(tests, Path(folder))
    elif (kept / LOG_FILE).exists():
        yield kept / LOG_FILE
    else:
        kept.mkdir(parents=True, exist_ok=True)
        yield record(tests, kept)


def main() -> int:
    """Return 0 if everything was covered or is exempt, and 1 if not or if a test fails."""
    parser = argparse.ArgumentParser(prog="python -m tests.interop.surface", description=__doc__)
    parser.add_argument("tests", nargs="*", help="run only these, and print what they lack")
    parser.add_argument(
        "--data",
        type=Path,
        metavar="FOLDER",
        help="judge what was recorded there; if there is nothing, record and keep it there",
    )
    options = parser.parse_args()
    try:
        with recorded(options.data, options.tests or TESTS) as log:
            seen = read_recording(log)
    except subprocess.CalledProcessError as error:
        print(f"not recorded: {error}", file=sys.stderr)
        return 1
    lacking, why = list(uncovered(seen, load())), list(stale_exemptions(seen, load()))
    print(*(f"no test: {line}" for line in lacking), sep="\n")
    print(*(f"seen or gone: {line}" for line in why), sep="\n")
    print(f"{len(seen.fields)} fields seen, {len(lacking)} fields and texts without a test")
    return 1 if lacking or why else 0


if __name__ == "__main__":
    sys.exit(main())
