"""Mutants of the services on top of the replica: keys, leases, watches and change feeds."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="compaction-deletes-the-newest-kept-row",
        within="run_compaction_step",
        old="store.row_id_bound(target)",
        new="store.row_id_bound(target + 1)",
        slip="off by one",
        breaks=(
            'invariant "respond after commit": rows are deleted only below the committed compact '
            "revision"
        ),
        chosen_from="design",
        likely=("test_compaction_keeps_what_was_overwritten_only_after_its_revision",),
    ),
    Mutant(
        name="compaction-runs-on-speculation",
        within="EtcdStateMachine._require_compacted",
        old="revision > self.compact_revision",
        new="revision > self._compact_revision",
        slip="the writer uses its own, speculative counter",
        breaks=(
            'invariant "respond after commit": rows are deleted only below a committed compact '
            "revision"
        ),
        chosen_from="design",
        likely=("test_rows_are_not_deleted_under_a_speculative_compact_revision",),
    ),
    Mutant(
        name="reads-see-speculation",
        within="CommittedReader.open_view",
        old="store.row_id_bound(revision)",
        new="store.UNBOUNDED_ID",
        slip="the snapshot is taken to be the state",
        breaks='invariant "respond after commit": reads select at the last committed revision',
        chosen_from="design",
        likely=("test_speculation_is_invisible_until_applied",),
    ),
    Mutant(
        name="new-leader-grants-no-grace",
        within="Lessor.promote",
        old="now_s + ttl_s + self.grace_period_s",
        new="now_s + ttl_s",
        slip="full TTL seems generous enough",
        breaks=(
            'invariant "rebuild derived state": a new leader grants full TTL plus an election '
            "timeout"
        ),
        chosen_from="design",
        likely=("test_promotion_gives_full_ttl_and_grace",),
    ),
    Mutant(
        name="expired-lease-renewed-while-revoked",
        within="Lessor.renew",
        old="entry.is_revoking or now_s >= entry.deadline_s",
        new="now_s >= entry.deadline_s + self.grace_period_s",
        slip="a slightly late renewal seems harmless",
        breaks=(
            'invariant "rebuild derived state": once a revoke is queued, keepalives return a TTL '
            "of 0"
        ),
        chosen_from="design",
        likely=("test_once_expired_a_keepalive_waits_for_the_revoke_and_gets_zero",),
    ),
    Mutant(
        name="slow-watcher-skips-a-revision",
        within="WatchHub._dispatch_to_watcher",
        old="self._mark_unsynced(watcher, revision)",
        new="",
        slip="a full queue drops what does not fit",
        breaks="decision 6: a slow watcher catches up from the database and misses nothing",
        chosen_from="design",
        likely=("test_every_watcher_receives_what_the_model_says",),
    ),
    Mutant(
        name="feed-confirms-only-when-it-opens",
        within="FeedReader.catch_up",
        old="await replica.read_barrier()",
        new="await (asyncio.sleep(0.01) if self._has_caught_up else replica.read_barrier())",
        slip="a member that has caught up once is taken to stay current",
        breaks="a feed on a member without a quorum ends",
        chosen_from="code",
        likely=("test_a_member_without_a_quorum_ends_its_feeds_and_sends_no_heartbeat",),
    ),
    Mutant(
        name="feed-validates-against-a-stale-copy",
        within="FeedReader.catch_up",
        old="await replica.read_barrier()",
        new="await (replica.read_barrier() if self._has_caught_up else asyncio.sleep(0))",
        slip="the first read is served from the member's own copy",
        breaks="a lagging member refuses no valid position",
        chosen_from="code",
        likely=("test_a_lagging_member_catches_up_before_it_validates_a_position",),
    ),
    Mutant(
        name="feed-waits-for-a-read-forever",
        within="FeedReader._read",
        old="asyncio.timeout(HEARTBEAT_INTERVAL_S)",
        new="asyncio.timeout(None)",
        slip="a local read is taken to be quick",
        breaks="a feed does not stay silent",
        chosen_from="code",
        likely=("test_a_member_whose_reads_hang_ends_its_feeds",),
    ),
    Mutant(
        name="feed-forgets-that-it-resumes-within-a-transaction",
        within="ChangeFeeds.parse_position",
        old="position.endswith(_MID_TRANSACTION_SUFFIX)",
        new="False",
        slip="only the number of a position is parsed",
        breaks="a resumed feed delivers the end of its transaction",
        chosen_from="code",
        likely=("test_every_client_receives_the_end_of_a_resumed_transaction",),
    ),
    Mutant(
        name="feed-is-cancelled-with-its-caller",
        within="AsyncFeed.__anext__",
        old="self._receive_in_task",
        new="self._receive",
        slip="the task looks unnecessary",
        breaks="a caller that polls notices a failed server",
        chosen_from="code",
        likely=("test_a_caller_that_polls_leaves_a_member_without_a_quorum",),
    ),
)
