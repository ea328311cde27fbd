"""Mutants that make rqlite's API report a wrong result."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="rollback-commits",
        within="HttpScriptRunner._until_transaction_ends",
        old="self._run_control(step.sql, len(self._buffered) + 1)",
        new='self._run_control("COMMIT" if step.control.verb == "ROLLBACK" else step.sql, len(self._buffered) + 1)',
        slip="every statement that ends a transaction is treated alike",
        breaks="ROLLBACK undoes the writes of its transaction",
        chosen_from="code",
        likely=("test_requests_match_sqlite",),
    ),
    Mutant(
        name="open-transaction-reports-success",
        within="HttpScriptRunner._until_transaction_ends",
        old="self._fail_buffered(LEFT_OPEN_MESSAGE)",
        new="pass",
        slip="each statement did succeed when it ran",
        breaks="a response never reports success for a write that was lost",
        chosen_from="code",
        likely=("test_requests_match_sqlite",),
    ),
    Mutant(
        name="truncated-dump-is-loaded",
        within="load._steps",
        old="ScriptStep('', ends_string=True, error=statement_error(NO_COMMIT_MESSAGE))",
        new="ScriptStep('', ends_string=True)",
        slip="the load is one transaction anyway, so COMMIT seems to be redundant",
        breaks="a load takes effect completely or not at all",
        chosen_from="code",
        likely=("test_a_load_that_fails_changes_nothing",),
    ),
)
