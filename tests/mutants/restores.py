"""Mutants of restoring a database from a file."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

_RANDOM: Final = "test_a_restore_under_faults_is_exact_and_atomic"

MUTANTS: Final = (
    Mutant(
        name="restore-renumbers-utf16-rows",
        within="copy_records",
        old='["rowid", *tree.columns]',
        new="tree.columns",
        slip="the rowid is not a column of the table",
        breaks="a restore preserves rowids",
        chosen_from="design",
        likely=(_RANDOM,),
    ),
    Mutant(
        name="restore-keeps-the-schema-cookie",
        within="Database.replace_contents",
        old="schema_version + 1",
        new="schema_version",
        slip="new pages seem enough to invalidate a connection's caches",
        breaks="every connection reloads the schema after a restore",
        chosen_from="design",
        likely=("test_cached_statements_see_a_restored_schema_with_the_same_cookie",),
    ),
    Mutant(
        name="restore-forgets-idempotency-keys",
        within="RestoreImage.copy_server_tables",
        old="_copy_rows(session, target, name)",
        new="None",
        slip="the keys seem to belong to the replaced content",
        breaks="a request takes effect once under its key",
        chosen_from="design",
        likely=(_RANDOM, "test_idempotency_keys_are_those_of_the_destination"),
    ),
    Mutant(
        name="restore-is-missing-from-the-feed",
        within="RestoreImage.copy_server_tables",
        old="log.record_restore(old_log)",
        new="pass",
        slip="a restore runs no statement, so there seems to be nothing to record",
        breaks="a feed never skips a change",
        chosen_from="design",
        likely=("test_a_feed_reports_reread_after_a_restore_and_continues",),
    ),
    Mutant(
        name="restore-trusts-the-records",
        within="RestoreImage.prepare",
        old="_check_btrees(source, trees, unverified)",
        new="None",
        slip="SQLite's integrity check seems to cover every table",
        breaks="an uploaded file cannot stop a server",
        chosen_from="design",
        likely=("test_a_file_that_cannot_be_served_is_refused", "test_a_zeroed_record_is_refused"),
    ),
)
