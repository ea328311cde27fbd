"""Mutants that let one SQL statement escape its limits or harm the server."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="no-hard-heap-limit",
        within="StatementSupervisor.apply_hard_heap_limit",
        old="apsw.hard_heap_limit(wanted_bytes)",
        new="",
        slip="the watchdog already stops statements that exceed the budget",
        breaks="compilation and single allocations stay within the memory budget",
        chosen_from="design",
        likely=("test_the_servers_own_statements_compile_no_view",),
    ),
    Mutant(
        name="the-reserve-is-the-last-retry",
        within="StatementSupervisor.retry_on_oom",
        old="self._run_in(self._preempting, operation)",
        new="self.run_with_raised_heap_limit(operation)",
        slip="the reserve seems large enough for anything that the server does",
        breaks="etcd's database never fails for memory that user SQL has taken",
        chosen_from="design",
        likely=("test_the_servers_statements_succeed_while_users_fill_the_heap",),
    ),
    Mutant(
        name="cached-programs-keep-their-limits",
        within="Authorizer.may_use_cached_program",
        old="not self.limits.literal_bytes or access.compiled_for == current",
        new="True",
        slip="SQLite recompiles a stale statement by itself",
        breaks="a statement's limits follow the views that it uses now",
        chosen_from="design",
        likely=("test_a_view_that_is_redefined_gets_new_limits",),
    ),
    Mutant(
        name="every-corruption-is-the-files",
        within="concerns_member",
        old="DamagedPageError | apsw.IOError",
        new="apsw.CorruptError | apsw.IOError",
        slip="users cannot write pages, so they seem unable to cause SQLITE_CORRUPT",
        breaks="an error of one statement never ends the server",
        chosen_from="design",
        likely=("test_an_index_that_a_user_made_inconsistent_fails_only_statements",),
    ),
)
