"""Generates Django blocks with many queries, beside another client's writes and schema changes."""

from __future__ import annotations

from random import Random

from tests.session.interleaving.steps import Program, Settings, Step

LOGIN_QUERY = "SELECT fee FROM author WHERE id = 1"
QUERIES_BY_TABLE = {
    "author": ("SELECT fee FROM author WHERE id = 2",),
    "book": ("SELECT sum(book.pages) FROM book", "SELECT count(*) FROM book WHERE book.pages > 1"),
    "line": ("SELECT count(line.number) FROM line", "SELECT sum(line.number) FROM line"),
    "search": ("SELECT rowid FROM search WHERE search MATCH 'honey'",),
}
FULL_TEXT_TABLE = "CREATE VIRTUAL TABLE search USING fts5(text)", "INSERT INTO search VALUES ('bread and honey')"
# No query's result depends on these writes.
HARMLESS_WRITES = (*["INSERT INTO author (fee) VALUES (0)"] * 2, "INSERT INTO line (number) VALUES (NULL)")
INVALID_QUERIES = "SELECT * FROM optional", "SELECT book.title FROM book", "SELECT optional(1)"
OVERFLOW = "INSERT INTO line (number) VALUES (9223372036854775807), (1)"  # sum() fails afterwards
# Each change is followed by the statement that undoes it after the block.
MIGRATIONS = (
    ("ALTER TABLE book RENAME COLUMN pages TO length", "ALTER TABLE book RENAME COLUMN length TO pages"),
    ("ALTER TABLE line RENAME TO old_line", "ALTER TABLE old_line RENAME TO line"),
    ("DROP TABLE line", "CREATE TABLE line (number)"),
    ("ALTER TABLE book ADD COLUMN title", "ALTER TABLE book DROP COLUMN title"),
    ("CREATE INDEX by_pages ON book (pages)", "DROP INDEX by_pages"),
    (OVERFLOW, "DELETE FROM line"),
)


def _program(seed, steps):
    return Program(seed, "django", frozenset(), (Settings(), Settings()), tuple(steps))


def _other(sql):
    return Step(1, "write", sql)


def generate_reports(seed):
    """Return blocks that only read, while rows are added that leave their results unchanged."""
    random = Random(f"{seed} reports")
    has_search = random.random() < 0.5
    steps = [*map(_other, FULL_TEXT_TABLE * has_search)]
    tables = ["book", "book", "book", "line", "line", "author", *["search"] * has_search]
    for _ in range(2):
        steps += Step(0, "begin"), Step(0, "read", LOGIN_QUERY)
        for number, table in enumerate(random.choices(tables, k=random.randint(6, 12))):
            if number == 0 or random.random() < 0.1:
                steps.append(_other(random.choice(HARMLESS_WRITES)))
            steps.append(Step(0, "read", random.choice(QUERIES_BY_TABLE[table])))
        steps.append(Step(0, "commit"))
    return _program(seed, steps)


def generate_probes(seed):
    """Return blocks that survive a query which fails in every state, after a write to a table that they read later."""
    random, steps = Random(f"{seed} probes"), []
    for _ in range(2):
        steps += Step(0, "begin"), Step(0, "read", LOGIN_QUERY), _other(HARMLESS_WRITES[-1])
        steps.append(Step(0, "read", random.choice(INVALID_QUERIES)))
        steps += [Step(0, "read", sql) for sql in random.choices(QUERIES_BY_TABLE["line"], k=random.randint(6, 12))]
        steps.append(Step(0, "commit"))
    return _program(seed, steps)


def generate_migrations(seed):
    """Return blocks that only read, while a migration commits after which their queries may fail."""
    random, steps = Random(f"{seed} migrations"), []
    queries = QUERIES_BY_TABLE["book"] + QUERIES_BY_TABLE["line"]
    for change, undo in random.sample(MIGRATIONS, 2):
        steps += Step(0, "begin"), Step(0, "read", LOGIN_QUERY), _other(change)
        if change == OVERFLOW:  # a query that succeeds in the new state would move the block there
            steps.append(Step(0, "read", QUERIES_BY_TABLE["line"][1]))
        steps += [Step(0, "read", sql) for sql in random.sample(queries, 3)]
        steps += Step(0, "commit"), _other(undo)
    return _program(seed, steps)
