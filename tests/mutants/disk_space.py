"""Mutants of the admission of writes by free disk space."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

_RANDOM: Final = "test_clients_that_fill_the_disks_are_refused_and_lose_nothing"

MUTANTS: Final = (
    Mutant(
        name="space-ignores-other-databases",
        within="SpaceLedger.find_shortage",
        old="base_bytes - totals[kind] - sum(other[kind] for other in others)",
        new="base_bytes - totals[kind]",
        slip="a transaction seems to need space only once it is proposed",
        breaks="concurrent transactions share the free space",
        chosen_from="design",
        likely=("test_an_open_transaction_keeps_its_space_from_other_databases",),
    ),
    Mutant(
        name="space-ignores-unreported-writes",
        within="WriteBudget.charge_ledger",
        old="self._ledger.charge(index, *self.cost, keys=False)",
        new="None",
        slip="reports seem frequent enough",
        breaks="a burst cannot outrun the reports",
        chosen_from="design",
        likely=("test_transactions_in_different_databases_share_the_space", _RANDOM),
    ),
    Mutant(
        name="space-checked-at-commit-only",
        within="VirtualWal.xWrite",
        old="self.commit_sizes[frame] or not frame % BUDGET_CHECK_INTERVAL_FRAMES",
        new="self.commit_sizes[frame]",
        slip="a transaction seems to take no space before it commits",
        breaks="a quota or a full disk stops a transaction while it runs",
        chosen_from="design",
        likely=("test_a_huge_transaction_is_stopped_while_it_runs",),
    ),
    Mutant(
        name="space-lends-deletions-allowance",
        within="SqlWriteIntent.before_statement",
        old="self._has_added |= self._may_add",
        new="",
        slip="the running statement seems to be the one that writes",
        breaks="only deletions may use the space of the keys",
        chosen_from="design",
        likely=("test_a_deletion_lends_its_allowance_to_no_other_write",),
    ),
    Mutant(
        name="space-never-refuses-keys",
        within="EtcdStateMachine.execute",
        old="self._alarms or self._disk_alarms",
        new="self._alarms",
        slip="all alarms seem to be stored",
        breaks="puts leave the reserve free",
        chosen_from="design",
        likely=(_RANDOM,),
    ),
    Mutant(
        name="space-never-refuses-sql",
        within="WriteBudget.check_free_space",
        old="shortage is None",
        new="True",
        slip="the overflow file seems to notice a full disk in time",
        breaks="SQL leaves the space of the keys free",
        chosen_from="design",
        likely=(_RANDOM,),
    ),
)
