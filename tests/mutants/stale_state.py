"""Mutants that make a member decide from stale state, or keep a snapshot from arriving."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

_STALE: Final = ("test_a_stale_member_gives_no_result_from_its_old_state",)
_CHURN: Final = ("test_a_step_finishes_under_catalog_churn",)

MUTANTS: Final = (
    Mutant(
        name="refusals-are-not-rechecked",
        within="LeaderRouter._recheck",
        old="not refusal.MAY_BE_STALE",
        new="True",
        slip="a refusal changes nothing, so it seems to need no quorum",
        breaks='invariant "no stale results": a refusal counts only after a read barrier',
        chosen_from="design",
        likely=_STALE,
    ),
    Mutant(
        name="deposed-leader-forwards-what-it-authorized",
        within="LeaderRouter._recheck",
        old="accepted_term and accepted_term != self._leadership.term",
        new="False",
        slip="the new leader is trusted to authorize the request",
        breaks=('invariant "no stale results": a request that a deposed leader authorized does not reach the new one'),
        chosen_from="design",
        likely=_STALE,
    ),
    Mutant(
        name="deposed-leader-moves-leadership-to-itself",
        within="MaintenanceHandlers._move_leader",
        old="await self.replica.read_barrier()",
        new="",
        slip="the member knows that it leads",
        breaks='invariant "no stale results": a result without a log entry needs a read barrier',
        chosen_from="design",
        likely=_STALE,
    ),
    Mutant(
        name="revoked-token-passes-the-gate-of-a-lagging-member",
        within="AccessGate._authorize",
        old="state.version != known.version",
        new="False",
        slip="the caller has been identified already",
        breaks="a token ends with its user's password",
        chosen_from="design",
        likely=_STALE,
    ),
    Mutant(
        name="revoked-token-changes-users-through-a-lagging-member",
        within="_make_handler",
        old="await service.linearizable_state()",
        new="",
        slip="the leader authorizes each change",
        breaks="a token ends with its user's password",
        chosen_from="design",
        likely=_STALE,
    ),
    Mutant(
        name="any-catalogue-change-invalidates-the-stage",
        within="SnapshotSender._prepare_for",
        old="self._env.history.first_index_with_member(to)",
        new="self._env.history.latest.index",
        slip="every version of the catalogue is taken for a change of members",
        breaks='invariant "stable snapshots": a change of the catalogue never restarts a snapshot',
        chosen_from="design",
        likely=_CHURN,
    ),
    Mutant(
        name="new-databases-execute-before-a-snapshot-has-its-base",
        within="Leadership.attach_database",
        old="self._gates is not None",
        new="False",
        slip="a new database is taken to be idle",
        breaks='invariant "stable snapshots": a change of the catalogue never restarts a snapshot',
        chosen_from="design",
        likely=("test_a_snapshot_gets_its_base_while_new_databases_are_written_immediately",),
    ),
    Mutant(
        name="member-without-databases-acknowledges-entries",
        within="ReplicaComponents._build_consensus",
        old="self.databases.discarded_for is not None",
        new="False",
        slip="the state is set when the databases are discarded, but not after a restart",
        breaks='invariant "safe discard": the member neither acknowledges entries nor campaigns',
        chosen_from="design",
        likely=("test_a_member_without_databases_votes_but_never_leads_or_becomes_a_new_cluster",),
    ),
    Mutant(
        name="databases-discarded-beside-a-witness",
        within="SnapshotSpace._why_databases_are_needed",
        old="witness is None",
        new="True",
        slip="every member of a quorum is taken to have the databases",
        breaks='invariant "safe discard": one of two servers keeps what the witness could update',
        chosen_from="design",
        likely=("test_a_server_keeps_the_databases_from_which_the_witness_could_update_it",),
    ),
    Mutant(
        name="log-is-trimmed-during-an-installation",
        within="SnapshotSender.retention_index",
        old="self._retention.retention_indexes()",
        new="[]",
        slip="the snapshot has arrived, so its recipient seems to be done",
        breaks='invariant "stable snapshots": the recipient of a snapshot continues from the log',
        chosen_from="design",
        likely=("test_a_member_that_installs_slowly_continues_from_the_log",),
    ),
)
