"""The tests that ``.ci/run`` selects.

Every run has the levels ``core`` and ``ci``, and all files whose extended tests are quick. A slow
file runs if its subject has changed or, without a base to compare with, if it is in ``FIXED_SET``.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.run import changes
from tests.run.durations import Costs

LEVELS: Final = ("core", "ci")
SLOW_FILE_S: Final = 15.0
ALWAYS: Final = ("tests/test_tidy.py",)  # its subject is every file

FIXED_SET: Final = """
    admin/installer/test_install.py admin/installer/test_service_recovery.py admin/transfer/test_moving_from_k3s.py
    admin/undo/test_history_on_servers.py backup/test_auto_restore.py backup/test_disasters.py backup/test_s3.py
    cli/test_commands_on_servers.py client/programs/test_programs_on_a_cluster.py cluster/test_lost_majority.py
    cluster/test_membership_changes.py django docs etcd/concurrency etcd/kv/test_maintenance_on_servers.py
    etcd/watch/test_sessions_over_failover.py interop/clients/test_third_party.py
    interop/conformance/test_etcdctl_live.py interop/differential interop/kubernetes
    interop/libraries/test_sqlite_utils.py lib/http/test_request_admission.py lib/metrics lib/system raft
    replica/journal/test_damage.py replica/test_random_faults.py run scenarios/abuse scenarios/operators scenarios/sites
    server/api/test_amplifying_requests.py server/embedded server/proxy/test_proxy.py server/status
    server/test_flags_on_servers.py simulation/test_simulation.py sql/service/test_sql_call_sequences.py
    sql/session/interleaving/test_adapter_programs.py tools/bench/test_call_budget.py
    tools/jepsen/test_jepsen_mutants.py upgrade/test_upgrade.py upgrade/test_upgrade_files.py
"""
"""Directories and files of tests/ that stand for each subject which has slow files."""

WITHOUT_ONE_SUBJECT: Final = (".ci/", "Makefile", "harness/", "pyproject.toml", "tests/suites.mk")
"""A change to these files can affect any test, so it adds ``FIXED_SET``."""


def changes_since_base(root: Path) -> tuple[list[str], bool]:
    """Return the changed files, and whether they are the whole change.

    They are not if Git cannot tell, or if main already contains the commits that are to be tested.
    """
    try:
        return changes.changed_files(root), changes.has_own_commits(root)
    except changes.CannotSelect:
        return [], False


def select(root: Path, changed: Iterable[str], *, has_base: bool) -> list[str]:
    """Return the prefixes of the files that run even if they are slow. Raises CannotSelect like ``changes.select``."""
    changed = list(changed)
    selection = changes.select(root, changed)
    prefixes = {*ALWAYS, *selection.whole, *(set(selection.core) - set(changes.ALWAYS))}
    if not has_base or any(path.startswith(WITHOUT_ONE_SUBJECT) for path in changed):
        prefixes.update(changes.prefixes_of(FIXED_SET))
    return sorted(prefixes)


def quick_files(files: Iterable[str], costs: Costs) -> list[str]:
    """Return the files that every run includes whole. A file without a recorded duration is one of them."""
    return [
        file for file in files if not (cost := costs.get(file, {}).get("extended")) or cost.duration_s < SLOW_FILE_S
    ]
