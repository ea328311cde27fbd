"""The phases of the suite, and the hostile statements of each."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from jepsen.noisy.accounts import ARCHIVE, GUEST, LONG_CALLERS, READER, WRITERS, counter

QUIET = "quiet"
TOGETHER = "together"
LONG_FUNCTIONS = "long-functions"
CONNECTIONS = "connections"
LOGINS = "logins"
FILL_BY_INSERTS = "fill-by-inserts"
FILL_BY_PROGRAM = "fill-by-program"

OPEN_SNAPSHOTS = "open-snapshots"
LOCK_WAITERS = "lock-waiters"
PIPELINED = "pipelined-transactions"
HUGE_TEMPORARY_TABLES = "huge-temporary-tables"
MANY_TEMPORARY_TABLES = "many-temporary-tables"
STALLED_CALLBACKS = "stalled-callbacks"
IDLE_STREAMS = "idle-streams"
SESSION_PHASES = (
    OPEN_SNAPSHOTS,
    LOCK_WAITERS,
    PIPELINED,
    HUGE_TEMPORARY_TABLES,
    MANY_TEMPORARY_TABLES,
    STALLED_CALLBACKS,
    IDLE_STREAMS,
)
"""The phases of ``sessions``. They are not part of ``together``, whose full disks would prevent their work."""
SESSION_USER = WRITERS[0]

DRIVER, GRPC, HTTP = "driver", "grpc", "http"
TABLE = "junk"
SCHEMA = f"CREATE TABLE IF NOT EXISTS {TABLE} (body)"
BACKUP = ""
"""In place of a statement's text: download a backup of the database."""
NAMED_PARAMETERS = 32_000


@dataclass(frozen=True)
class Attack:
    """A statement that is sent to every member over each transport, again and again.

    ``writes`` names the users' own database that it changes; other statements read ``database``.
    An ``endless`` statement can only be ended by a limit, so its success is a flaw of the suite.
    The client of an ``unread`` one stops reading after the first response.
    """

    name: str
    sql: str
    users: Sequence[str] = (*WRITERS, READER)
    database: str = ARCHIVE
    writes: str = ""
    transports: Sequence[str] = (DRIVER, HTTP)
    named_parameters: int = 0
    endless: bool = False
    unread: bool = False
    must_succeed: bool = False  # at least once, when its phase runs alone

    def database_of(self, user: str) -> str:
        """Return the database on which ``user`` runs the statement."""
        return f"{user}-{self.writes}" if self.writes else self.database


def _text(length: int) -> str:
    return f"printf('%.*c', {length}, 'a')"


def _insert(rows: int | None, row_bytes: int) -> str:
    return f"{counter(rows)} INSERT INTO {TABLE} SELECT randomblob({row_bytes}) FROM c"


def overwrite(rows: int) -> str:
    """Return a write of 100 kB rows that can be repeated without filling the disk."""
    return f"{counter(rows)} REPLACE INTO {TABLE} (rowid, body) SELECT i, randomblob(100000) FROM c"


_COUNT = f"{counter()} SELECT count(*) FROM c"
_NAMES = ", ".join(f":p{number}" for number in range(NAMED_PARAMETERS))
_FILL = Attack("insert 1 MB", _insert(10, 100_000), WRITERS, writes="fill")

ATTACKS: dict[str, Sequence[Attack]] = {
    "endless-queries": [
        Attack("recursive count", _COUNT, endless=True),
        Attack("cross join", "SELECT count(*) FROM document, document b, document c", endless=True),
    ],
    LONG_FUNCTIONS: [
        Attack("instr", f"SELECT instr({_text(4_000_000)}, {_text(2_000_000)} || 'b')", LONG_CALLERS),
        Attack("replace", f"SELECT length(replace({_text(4_000_000)}, {_text(999_999)}||'b', ''))", LONG_CALLERS),
        Attack("trim", f"SELECT trim({_text(1_000_000)}, printf('%.*c', 100000, 'b') || 'a')", LONG_CALLERS),
        Attack("like", f"SELECT {_text(4_000_000)} LIKE '%' || {_text(40_000)} || 'b'", LONG_CALLERS),
    ],
    "sorts": [
        Attack("sort", f"{counter()} SELECT randomblob(1000) FROM c ORDER BY 1", endless=True),
        Attack("distinct", f"{counter()} SELECT count(DISTINCT randomblob(500)) FROM c", endless=True),
    ],
    "etcd-queries": [
        Attack("count without rights", _COUNT, [GUEST], "etcd", endless=True),
        Attack(
            "join of keys",
            "SELECT count(*) FROM kv a, kv b, kv c, kv d WHERE a.key || b.key > c.key || d.key",
            [READER],
            "etcd",
            endless=True,
        ),
    ],
    "endless-writes": [
        Attack("endless insert", _insert(None, 1000), WRITERS, writes="grow", endless=True),
        Attack("insert 600 MB", _insert(6000, 100_000), WRITERS, writes="oversize"),
        Attack("insert of an endless count", f"INSERT INTO {TABLE} {_COUNT}", WRITERS, writes="spin", endless=True),
    ],
    "huge-rows": [
        Attack("wide row", "SELECT " + ", ".join(["zeroblob(40000000)"] * 30)),
        Attack("900 MB value", "SELECT randomblob(900000000)"),
        Attack("40 MB value", "SELECT randomblob(40000000)"),
        Attack("4 MB rows", f"{counter(100)} SELECT randomblob(4000000) FROM c"),
        Attack("endless concatenation", f"{counter()} SELECT group_concat({_text(1000)}) FROM c"),
        Attack("insert of a 40 MB value", _insert(1, 40_000_000), WRITERS, writes="rows"),
    ],
    "many-parameters": [
        Attack(
            "32,000 named parameters",
            f"SELECT 1 IN ({_NAMES})",
            transports=(DRIVER, GRPC, HTTP),
            named_parameters=NAMED_PARAMETERS,
        ),
        Attack(
            "insert with 32,000 named parameters",
            f"INSERT INTO {TABLE} SELECT 1 IN ({_NAMES})",
            WRITERS,
            writes="parameters",
            transports=(GRPC, HTTP),
            named_parameters=NAMED_PARAMETERS,
        ),
    ],
    "huge-transactions": [
        Attack("write 60 MB", overwrite(600), WRITERS, writes="bulk", must_succeed=True),
        Attack("write 12 MB with RETURNING", f"{overwrite(120)} RETURNING body", WRITERS, writes="returning"),
    ],
    "unread-results": [
        Attack(
            "unread rows", f"{counter()} SELECT randomblob(10000) FROM c", transports=(DRIVER, GRPC, HTTP), unread=True
        ),
        Attack("unread backup", BACKUP, transports=(GRPC, HTTP, GRPC, HTTP), unread=True),
    ],
    CONNECTIONS: [],
    LOGINS: [],
    FILL_BY_INSERTS: [_FILL],
    FILL_BY_PROGRAM: [_FILL],
}
PHASES = (*ATTACKS, *SESSION_PHASES, TOGETHER)


def parts(phase: str) -> list[str]:
    """Return the single phases of which a phase consists."""
    return list(ATTACKS) if phase == TOGETHER else [phase]


def attacks(phase: str) -> list[Attack]:
    """Return the statements of a phase."""
    return list({attack.name: attack for part in parts(phase) for attack in ATTACKS.get(part, ())}.values())


def written_databases(phase: str) -> dict[str, str]:
    """Return the databases that a phase writes, each with its user."""
    if phase in SESSION_PHASES:
        return {f"{SESSION_USER}-{phase}": SESSION_USER}
    writing = [attack for attack in attacks(phase) if attack.writes]
    return {attack.database_of(user): user for attack in writing for user in attack.users}


def schedule(selected: Sequence[str], seed: int) -> list[str]:
    """Return the selected phases, by default all, in seeded order.

    ``long-functions`` and ``together`` come last, because their calls keep using CPU time after the phase.
    """
    order = [phase for phase in PHASES if phase in selected or not selected]
    Random(seed).shuffle(order)
    return sorted(order, key=lambda phase: (phase == TOGETHER, phase == LONG_FUNCTIONS))
