"""Generates programs for two connections of Django, SQLAlchemy or ``sqlite3``.

"begin" enters a block, which may be nested. "commit" and "rollback" leave the innermost one, or else end the
implicit transaction. Every subset of the steps is therefore a valid program.
"""

from __future__ import annotations

from random import Random

from tests.sql.session.interleaving.steps import Program, Settings, Step

# "BEGIN" is SQLAlchemy's recipe that emits BEGIN from an event, and "MANUAL" is Django's AUTOCOMMIT=False.
LEVELS = {
    "sqlite3": (None, "DEFERRED", "SERIALIZABLE", "IMMEDIATE", "EXCLUSIVE"),
    "sqlalchemy": (None, "SERIALIZABLE", "IMMEDIATE", "READ UNCOMMITTED", "AUTOCOMMIT", "BEGIN"),
    "django": (None, "DEFERRED", "IMMEDIATE", "EXCLUSIVE", "MANUAL"),
}
ADAPTERS = tuple(LEVELS)
STEPS = 40
AUTHOR_COLUMNS = "(id INTEGER PRIMARY KEY, fee INTEGER)"
SCHEMA = f"""
    CREATE TABLE author {AUTHOR_COLUMNS};
    CREATE TABLE book (author REFERENCES author (id) ON DELETE CASCADE, pages CHECK (pages > 0));
    CREATE TABLE line (number);
    INSERT INTO author VALUES (1, 10), (2, 20), (3, 30);
    INSERT INTO book VALUES (1, 1), (2, 2), (3, 3);
"""
QUERIES = (
    "SELECT id, fee FROM author",
    "SELECT author, pages FROM book",
    "SELECT number FROM line",
    "SELECT type, name FROM sqlite_master",
)
WRITES = (
    "UPDATE author SET fee = fee + {0}",
    "INSERT INTO author VALUES ({0}, 0)",
    "INSERT INTO book VALUES ({0}, {1})",
    "INSERT INTO line (number) VALUES ({0})",
    "DELETE FROM author WHERE id = {0}",
    "WITH one AS (SELECT {0}) INSERT INTO line (number) SELECT * FROM one",
    "DELETE FROM missing",
)
DEFINITIONS = (
    "CREATE TABLE tag{0} (name)",
    "CREATE INDEX by_pages{0} ON book (pages)",
    "ALTER TABLE line ADD note{0}",
    "PRAGMA user_version = {0}",
)
PRAGMAS = ("foreign_keys", "foreign_keys", "ignore_check_constraints")
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
WEIGHTS = {"read": 8, "write": 5, "begin": 4, "commit": 5, "rollback": 2}
OPTIONAL_WEIGHTS = {"pragma": 5, "ddl": 2, "migrate": 1, "many": 2, "interrupt": 1}
WRITE_KINDS = ("write", "many", "ddl", "migrate")
KINDS = (*WEIGHTS, *OPTIONAL_WEIGHTS)


def generate(seed, adapter):
    random = Random(f"{seed} {adapter}")
    optional = {kind: weight for kind, weight in OPTIONAL_WEIGHTS.items() if random.random() < 0.6}
    weights = {kind: weight * random.choice((1, 3)) for kind, weight in (WEIGHTS | optional).items()}
    connection, steps = 0, []
    settings = tuple(Settings(random.choice(LEVELS[adapter])) for _ in range(2))
    is_report = random.random() < 0.3  # one connection only reads, and the other commits each of its writes
    for number, kind in enumerate(random.choices(list(weights), list(weights.values()), k=STEPS)):
        connection ^= random.random() < 0.3
        if is_report and kind in WRITE_KINDS:
            steps += [Step(1, kind, **_arguments(random, kind, number)), Step(1, "commit")]
            continue
        connection *= not is_report
        if kind == "begin" and random.random() < 0.5:  # most blocks of real programs start with a query
            steps.append(Step(connection, kind))
            steps.append(Step(connection, "read", random.choice(QUERIES)))
            continue
        if kind == "migrate" and random.random() < 0.8:
            steps.append(Step(connection, "pragma", "PRAGMA foreign_keys = OFF"))
        steps.append(Step(connection, kind, **_arguments(random, kind, number)))
    return Program(seed, adapter, frozenset([*optional, *["report"] * is_report]), settings, tuple(steps))


def _arguments(random, kind, number):
    if kind == "many":
        sets = tuple((number + offset,) for offset in range(random.randint(1, 3)))
        ending = random.choice(("", "KeyboardInterrupt", "ValueError"))  # what the iterator raises after them
        return {"sql": "INSERT INTO line (number) VALUES (?)", "values": sets, "form": ending}
    texts = {
        "read": random.choice(QUERIES),
        "write": random.choice(WRITES).format(random.randint(1, 5), random.randint(0, 3)),
        "ddl": random.choice(DEFINITIONS).format(number),
        "pragma": f"PRAGMA {random.choice(PRAGMAS)}{random.choice(('', ' = ON', ' = OFF'))}",
        "interrupt": ENDLESS,
    }
    return {"sql": texts.get(kind, "")}
