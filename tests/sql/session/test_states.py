"""The table of a session's states."""

from __future__ import annotations

from pathlib import Path

from dqlite_py.sql.session import states
from dqlite_py.sql.session.states import TRANSITIONS, Event, State


def test_the_design_shows_the_table_of_the_code():
    design = Path(states.__file__).with_name("DESIGN.md").read_text()
    lines = design.partition("## States")[2].partition("\n## ")[0].splitlines()
    (_, _, *events), _, *rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines if "|" in line]
    documented = {
        State[name]: {Event[event]: State[cell] for event, cell in zip(events, cells, strict=True) if cell}
        | {Event.CLOSE: State.CLOSED}
        for name, _, *cells in rows
    }
    assert documented | {State.CLOSED: dict.fromkeys(Event, State.CLOSED)} == TRANSITIONS


def test_a_rollback_leads_from_every_open_state_to_idle():
    assert {TRANSITIONS[state][Event.END] for state in State if state is not State.CLOSED} == {State.IDLE}


def test_a_lost_transaction_is_never_continued_or_committed():
    assert not {State.READING, State.WRITING, State.COMMIT_SENT} & set(TRANSITIONS[State.LOST].values())
