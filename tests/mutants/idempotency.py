"""Mutants of idempotency keys and of the eviction of their records."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="evicted-record-leaves-no-floor",
        within="IdempotencyTable._evict",
        old="self.pools[name].floor = max(self.pools[name].floor, victim.log_index + 1)",
        new="pass",
        slip="the oldest record seems to be needed by no client",
        breaks="a request takes effect once under its key",
        chosen_from="code",
        likely=("test_no_request_runs_twice_or_after_a_later_one",),
    ),
    Mutant(
        name="superseded-request-counts-as-new",
        within="idempotency.find_record",
        old="stored_key < key",
        new="stored_key != key",
        slip="a record under another key seems to say nothing about this one",
        breaks="the writes of a connection take effect in order",
        chosen_from="code",
        likely=("test_no_request_runs_twice_or_after_a_later_one",),
    ),
    Mutant(
        name="older-leaders-are-not-guarded",
        within="IdempotencyTable.migrate",
        old="self.session.execute(_GUARD)",
        new="pass",
        slip="older leaders seem to have a check of their own",
        breaks="a request takes effect once under its key",
        chosen_from="code",
        likely=("test_no_request_runs_twice_or_after_a_later_one",),
    ),
    Mutant(
        name="expired-request-hides-behind-a-late-one",
        within="idempotency.find_record",
        old="name is None",
        new="False",
        slip="a client's highest number seems to be its newest record",
        breaks="a request takes effect once under its key",
        chosen_from="code",
        likely=("test_a_request_that_an_older_leader_ran_late_does_not_hide_an_expired_one",),
    ),
    Mutant(
        name="stored-response-is-for-any-user",
        within="idempotency.find_record",
        old="user != name",
        new="False",
        slip="keys seem to be secret",
        breaks="a user cannot read another user's response",
        chosen_from="code",
        likely=("test_a_record_is_only_for_its_user",),
    ),
    Mutant(
        name="flood-evicts-the-smallest-pool",
        within="IdempotencyTable._evict",
        old="max(sizes, key=sizes.__getitem__)",
        new="next(iter(sizes))",
        slip="any pool seems to do",
        breaks="a flood evicts only its own records",
        chosen_from="code",
        likely=("test_a_flood_evicts_its_own_records",),
    ),
    Mutant(
        name="records-count-against-the-quota",
        within="enforce_quota",
        old="idempotency.idempotency_table_bytes(session)",
        new="0",
        slip="the size of the file seems to be the user's",
        breaks="idempotency records are outside the quota",
        chosen_from="code",
        likely=("test_records_do_not_count_against_the_quota",),
    ),
    Mutant(
        name="retry-is-sent-under-a-new-key",
        within="_to_driver_error",
        old="may_have_run",
        new="may_have_run and failure.reason != Reason.KEY_FORGOTTEN",
        slip="a refused key seems to mean that nothing has happened",
        breaks="a request takes effect once under its key",
        chosen_from="code",
        likely=("test_a_retry_that_finds_no_record_is_not_sent_under_a_new_key",),
    ),
)
