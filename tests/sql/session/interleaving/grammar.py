"""Random programs in which a few features meet often.

Each seed enables a few features (swarm testing). The tables are few and their values come from
small sets, so that connections and features collide. A program depends only on its seed and on the
features that its interface cannot express. No result depends on the query planner.
"""

from __future__ import annotations

from random import Random

from tests.sql.session.interleaving.steps import COUNTERS, Program, Settings, Step

FEATURES = (
    *("joins", "views", "triggers", "conflicts", "with", "fts", "generated", "functions", "collations", "replaced"),
    *("temporary", "blobs", "many", "scripts", "savepoints", "pragmas", "keys", "schema", "levels", "leaders"),
    *("copies", "files"),
)
FREQUENT_FEATURES = ("leaders", "levels", "functions")  # they change the path of every other feature
PYTHON_FEATURES = frozenset({"functions", "collations", "replaced"})
WORDS = ("apple", "Apple", "pear", "plum", "Öl", "öl", "émile", "Émile")
SEARCH_WORDS = ("apple", "pear", "plum", "loud")
VIEW_NAMES = ("shelf", "v$shelf", '"the ""shelf"""', "[a shelf]", "`é'shelf`")
JOINS = (
    "item JOIN tag USING (k)",
    "item NATURAL JOIN tag",
    "item LEFT JOIN tag USING (k)",
    "item RIGHT JOIN tag USING (k)",
    "item NATURAL FULL JOIN tag",
    "item JOIN tag ON tag.k = item.k",
    "item CROSS JOIN tag",
    "item JOIN pick USING (k)",
    "item JOIN (SELECT k FROM tag) USING (k)",
    "item JOIN tag USING (k) NATURAL JOIN pick",
)
SUBQUERIES = (
    "k IN pick",
    "k NOT IN (SELECT k FROM tag)",
    "EXISTS (SELECT 1 FROM tag WHERE tag.k = item.k)",
    "k <= (SELECT count(*) FROM tag NATURAL JOIN pick)",
)
BOOLEAN_PRAGMAS = ("foreign_keys", "recursive_triggers", "ignore_check_constraints", "query_only")
TRUE_SPELLINGS = ("ON", "1", "yes", "TRUE", "'on'", '"1"', "0x1", "+1", "2", "01", "1.5", "[on]")
FALSE_SPELLINGS = ("OFF", "0", "no", "false", "'off'", "0x0", "-1", "-0", "maybe")
REBUILD = (
    "PRAGMA foreign_keys=OFF",
    "CREATE TABLE new_owner (id INTEGER PRIMARY KEY)",
    "INSERT INTO new_owner SELECT id FROM owner",
    "DROP TABLE owner",
    "ALTER TABLE new_owner RENAME TO owner",
    "PRAGMA foreign_keys=ON",
)
# Only a file that sqlite3 has written can bring a replaced built-in into a table or an index.
FOLDED_SCHEMAS = (
    ("CREATE TABLE folded (name TEXT, small TEXT AS (lower(name)) STORED)", "CREATE INDEX by_small ON folded (small)"),
    ("CREATE TABLE folded (name TEXT)", "CREATE INDEX by_small ON folded (lower(name))"),
    ("CREATE TABLE folded (name TEXT COLLATE NOCASE)", "CREATE INDEX by_small ON folded (name, twice(name))"),
)


def literal(value):
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    return "NULL" if value is None else repr(value)


def generate(seed, interface, unsupported=frozenset()):
    """Return the program of a seed, without the features in ``unsupported``."""
    random = Random(seed)
    chosen = random.sample(FEATURES, random.randint(3, 7)) + random.sample(FREQUENT_FEATURES, 1)
    features = frozenset(chosen) - unsupported
    grammar = Grammar(random, features, interface)
    return Program(seed, interface, features, grammar.connections(), tuple(grammar.steps()))


class Grammar:
    def __init__(self, random, features, interface):
        self._random, self._features, self._interface = random, features, interface
        self._view = self._pick(*VIEW_NAMES)
        self._join = self._pick(*JOINS)
        self._connections, self._connection = self._pick(2, 2, 3), 0
        self._in_transaction = set()  # a guess, which only steers the choice of steps
        self._temporary = {}  # the kinds of temporary objects that each connection has created

    def _pick(self, *choices):
        return self._random.choice(choices)

    def _has(self, feature, probability=1.0):
        return feature in self._features and self._random.random() < probability

    def _step(self, kind, sql="", values=(), form=""):
        return Step(self._connection, kind, sql, tuple(values), form)

    def connections(self):
        return tuple(self._settings() for _ in range(self._connections))

    def _settings(self):
        functions = []
        if self._features & PYTHON_FEATURES:
            functions += ["twice"]
        if self._has("functions"):
            functions += ["shout", "crc", "picky", "note", "longest"]
        if self._has("collations"):
            functions += ["backwards", "boxed"]
        if self._has("replaced"):
            functions += ["lower", "NOCASE", "regexp", *self._pick(["upper"], ["upper"], [])]
        if self._interface == "redirected":
            return Settings(self._pick(None, "", "", "DEFERRED", "IMMEDIATE", "ALWAYS"), functions=tuple(functions))
        if self._interface in ("hrana", "rqlite", "shell"):
            return Settings()
        if not self._has("levels"):
            return Settings(self._pick(None, "DEFERRED"), functions=tuple(functions))
        level = self._pick(None, "ALWAYS", "IMMEDIATE", "SERIALIZABLE", "SERIALIZABLE", "SERIALIZABLE")
        return Settings(level, self._pick("linearizable", "local", "bounded(1)"), tuple(functions))

    def steps(self):
        for sql in self._schema():
            yield self._step("write" if sql.startswith("INSERT") else "ddl", sql)
        yield self._step("commit")
        productions = {self._read: 7, self._write: 6, self._control: 5, self._observe: 1.5}
        optional = {
            "views": self._view_write,
            "fts": self._search,
            "temporary": self._temporary_step,
            "blobs": self._blob,
            "many": self._many,
            "scripts": self._script,
            "savepoints": self._savepoint,
            "pragmas": self._pragma,
            "keys": self._key_write,
            "schema": self._schema_change,
            "files": self._file,
        }
        productions |= {production: 3 for feature, production in optional.items() if self._has(feature)}
        productions |= {self._leader: 1.5 * self._has("leaders"), self._copy: 1.0 * self._has("copies")}
        productions[self._race] = 2
        for _ in range(self._random.randint(25, 45)):
            if self._random.random() < 0.4:
                self._connection = self._random.randrange(self._connections)
            yield from self._random.choices(list(productions), list(productions.values()))[0]()
        for connection in range(self._connections):
            yield Step(connection, "commit")
            yield Step(connection, "rollback")
        for connection, kinds in self._temporary.items():
            self._connection = connection
            for kind in sorted(kinds):
                yield self._temporary_read(kind)
            yield self._step("rollback")

    # Expressions

    def _number(self):
        return self._random.randint(1, 4)

    def _word(self):
        return literal(self._pick(*WORDS))

    def _value(self):
        return self._pick(1, 1.0, "1", 2, 2.5, None, b"\x01", "pear", 1 << 40)

    def _text(self, column):
        """Return an expression over a text column, which calls a Python function if there is one."""
        choices = [f"{column} || 's'", f"upper({column})"]
        choices += [f"shout({column})", f"twice({column})"] * 2 * self._has("functions")
        choices += [f"upper({column})", f"lower({column})", f'"UPPER" ({column})'] * 2 * self._has("replaced")
        return self._pick(*choices)

    def _condition(self):
        choices = [f"id = {self._number()}", f"k = {self._number()}", f"n < {self._number()}", f"name = {self._word()}"]
        choices += SUBQUERIES * self._has("joins")
        if self._has("collations"):
            choices += [f"name {self._pick('=', '<')} {self._word()} COLLATE {one}" for one in ("boxed", "backwards")]
        if self._has("replaced"):
            choices += [f"name = {self._word()} COLLATE NOCASE", f"lower(name) = {self._word()}", "name REGEXP 'p.'"]
        choices += [f"twice(k) = {2 * self._number()}"] * self._has("functions")
        return self._pick(*choices)

    def _spell(self, sql):
        """Return a statement in a random spelling."""
        verb, _, rest = sql.partition(" ")
        return self._pick(*[sql] * 6, f"{verb.lower()} {rest}", f"/* ; */ {verb}\n{rest}", f"-- select\n {sql}")

    # The schema

    def _schema(self):
        columns = "id INTEGER PRIMARY KEY, k INTEGER, name TEXT, n INTEGER CHECK (n < 9), code UNIQUE, data BLOB"
        if self._has("generated") and not self._has("blobs"):  # newer versions of SQLite refuse such blobs
            double = "twice(n)" if self._features & PYTHON_FEATURES else "n * 2"
            columns += f", double AS ({double}) {self._pick('STORED', 'VIRTUAL')}"
        yield f"CREATE TABLE item ({columns})"
        yield "CREATE TABLE tag (k INTEGER, label TEXT)"
        yield "CREATE TABLE pick (k INTEGER PRIMARY KEY)" + self._pick("", " WITHOUT ROWID")
        yield f"CREATE TABLE log (id INTEGER PRIMARY KEY{self._pick('', ' AUTOINCREMENT')}, what)"
        if self._has("collations", 0.5):
            yield "CREATE INDEX by_label ON tag (label COLLATE backwards)"
        yield from self._views() if self._has("views") else ()
        if self._has("triggers"):
            event = self._pick("INSERT", "UPDATE")
            body = f"INSERT INTO log (what) VALUES ({self._text('new.name')})"
            yield f"CREATE TRIGGER audit AFTER {event} ON item BEGIN {body}; END"
            yield "CREATE TRIGGER gone AFTER DELETE ON item BEGIN INSERT INTO log (what) VALUES (old.id); END"
            action = self._pick("ABORT, 'no'", "ROLLBACK, 'no'", "IGNORE")
            yield f"CREATE TRIGGER guard BEFORE INSERT ON tag WHEN new.k = 4 BEGIN SELECT RAISE({action}); END"
        if self._features & {"keys", "files"}:
            action = self._pick("ON DELETE CASCADE", "ON DELETE CASCADE", "", "DEFERRABLE INITIALLY DEFERRED")
            yield "CREATE TABLE owner (id INTEGER PRIMARY KEY)"
            yield f"CREATE TABLE pet (owner REFERENCES owner {action})"
            yield "INSERT INTO owner VALUES (1), (2)"
            yield "INSERT INTO pet VALUES (1), (2)"
        yield from self._search_schema() if self._has("fts") else ()
        rows = ", ".join(f"({k}, {self._word()}, {self._number()}, {k}, zeroblob(4))" for k in (1, 2, 3))
        yield f"INSERT INTO item (k, name, n, code, data) VALUES {rows}"
        yield f"INSERT INTO tag VALUES (1, {self._word()}), (2, {self._word()}), (3, 'pear')"
        yield "INSERT INTO pick VALUES (1), (2)"

    def _views(self):
        view = self._view
        yield f"CREATE VIEW {view} AS SELECT id, k, n, {self._text('name')} AS name FROM item"
        yield f"CREATE VIEW tagged AS SELECT name FROM {self._join if self._has('joins') else 'item'}"
        actions = {
            "UPDATE": "UPDATE item SET n = new.n WHERE id = old.id",
            "INSERT": "INSERT INTO item (k, name, n) VALUES (new.k, new.name, new.n)",
            "DELETE": "DELETE FROM item WHERE id = old.id",
        }
        for event, action in actions.items():
            yield f"CREATE TRIGGER on_{event.lower()} INSTEAD OF {event} ON {view} BEGIN {action}; END"

    def _search_schema(self):
        yield "CREATE TABLE page (id INTEGER PRIMARY KEY, body TEXT)"
        yield "INSERT INTO page (body) VALUES ('apple öl'), ('émile')"
        if self._features & PYTHON_FEATURES or self._random.random() < 0.3:
            yield f"CREATE VIEW page_text AS SELECT id, {self._text('body')} AS body FROM page"
            yield "CREATE VIRTUAL TABLE search USING fts5(body, content=page_text, content_rowid=id)"
        else:
            yield "CREATE VIRTUAL TABLE search USING fts5(body, content=page, content_rowid=id)"
            add = "INSERT INTO search (rowid, body) VALUES (new.id, new.body)"
            remove = "INSERT INTO search (search, rowid, body) VALUES ('delete', old.id, old.body)"
            yield f"CREATE TRIGGER page_added AFTER INSERT ON page BEGIN {add}; END"
            yield f"CREATE TRIGGER page_changed AFTER UPDATE ON page BEGIN {remove}; {add}; END"
        yield "INSERT INTO search (search) VALUES ('rebuild')"

    # Statements

    def _query(self):
        choices = [
            f"SELECT * FROM item WHERE {self._condition()}",
            f"SELECT {self._text('name')} AS text, n FROM item WHERE {self._condition()}",
            self._pick("SELECT count(*), sum(n) FROM item", "SELECT * FROM tag", "SELECT what FROM log ORDER BY id"),
        ]
        if self._has("joins"):
            choices += [f"SELECT {one} FROM {self._join}" for one in ("name", "count(*)", "id, n")]
            choices += [f"SELECT * FROM {self._pick(*JOINS)}", "SELECT count(*) FROM tag AS a JOIN tag AS b USING (k)"]
        choices += [f"SELECT * FROM {self._view}", "SELECT * FROM tagged"] * self._has("views")
        choices += ["WITH few AS (SELECT k FROM tag) SELECT * FROM few", "VALUES (1, 1.0)"] * self._has("with")
        choices += ["SELECT * FROM pet"] * self._has("keys")
        choices += ["SELECT * FROM extra", "PRAGMA user_version"] * self._has("schema")
        if self._has("functions"):
            choices += [self._pick("SELECT note(n) FROM item", "SELECT longest(name), max(picky(n)) FROM item")]
        choices += ["SELECT name FROM item ORDER BY name COLLATE backwards, id"] * self._has("collations")
        return self._spell(self._pick(*choices))

    def _read(self):
        yield self._step("read", self._query())

    def _conflict(self):
        return f" OR {self._pick('IGNORE', 'REPLACE', 'ABORT', 'FAIL', 'ROLLBACK')}" * self._has("conflicts", 0.7)

    def _change(self):
        """Return an INSERT, UPDATE or DELETE without parameters and without a result."""
        number, word = self._number, self._word
        row = f"({number()}, {word()}, {self._pick(1, 2, 3, 4, 9)}, {literal(self._value())}, zeroblob(4))"
        rows = self._pick(row, f"({number()}, 'plum', 1, NULL, x'00'), {row}")
        insert = f"INTO item (k, name, n, code, data) VALUES {rows}"
        choices = [
            f"INSERT{self._conflict()} {insert}",
            f"UPDATE item SET n = {self._pick('n + 1', number(), 'n - 1')} WHERE {self._condition()}",
            f"UPDATE{self._conflict()} item SET code = {literal(self._value())} WHERE id = {number()}",
            f"DELETE FROM item WHERE {self._condition()}",
            f"INSERT INTO tag VALUES ({number()}, {self._text(word())})",
            f"DELETE FROM tag WHERE k = {number()}",
        ]
        if self._has("conflicts"):
            action = self._pick("NOTHING", "UPDATE SET n = n + excluded.n")
            choices += [f"INSERT {insert} ON CONFLICT (code) DO {action}", f"REPLACE {insert}"]
        if self._has("joins"):
            choices += [f"DELETE FROM {table} WHERE k = {number()}" for table in ("tag", "pick")]
            choices += [f"INSERT INTO pick VALUES ({number()})"]
            choices += [f"INSERT INTO log (what) SELECT count(*) FROM {self._join}"]
            choices += ["UPDATE item SET n = pick.k FROM pick WHERE pick.k = item.k"]
        if self._has("functions"):
            choices += [f"INSERT INTO log (what) VALUES ({self._pick('note', 'picky')}({number()}))"]
        sql = self._pick(*choices)
        if self._has("with", 0.4):
            sql = self._pick(
                f"WITH one AS (SELECT 1) {sql}", "WITH s(v) AS (VALUES (7)) INSERT INTO log (what) SELECT v FROM s"
            )
        return self._spell(sql)

    def _write(self):
        if self._random.random() < 0.15:
            yield self._step("write", "INSERT INTO log (what) VALUES (?)", [self._value()])
            return
        sql = self._change()
        can_return = " log " not in sql and "FROM pick WHERE pick" not in sql
        yield self._step("write", sql + " RETURNING k" * (can_return and self._random.random() < 0.2))
        if self._random.random() < 0.15:
            yield from self._observe()

    def _observe(self):
        if self._interface == "redirected" and self._random.random() < 0.1:
            yield self._step("path", "PRAGMA database_list")
        elif not self._has("fts"):
            yield self._step("counters", COUNTERS)

    def _control(self):
        if self._connection in self._in_transaction or self._random.random() < 0.4:
            self._in_transaction.discard(self._connection)
            kind = self._pick("commit", "commit", "commit", "rollback")
            spellings = ("COMMIT", "end transaction") if kind == "commit" else ("ROLLBACK", "rollback /**/ transaction")
            yield self._step(kind, self._pick("", "", "", *spellings))
        else:
            self._in_transaction.add(self._connection)
            plain = ("BEGIN", "BEGIN", "begin deferred transaction", "/* immediate */ BEGIN")
            sql = self._pick(*plain, "BEGIN IMMEDIATE", "BEGIN/**/EXCLUSIVE")
            yield self._step("begin", sql, form="" if sql in plain else "locking")

    def _race(self):
        """Let another connection commit in the middle of a transaction, after a leader change if there are any."""
        own, other = self._connection, (self._connection + 1) % 2
        write = self._view_write if self._has("views", 0.7) else self._write
        yield from (Step(number, "commit") for number in range(self._connections))
        if self._random.random() < 0.7:
            yield self._step("begin", "BEGIN")
        if self._has("leaders", 0.6):
            first = list(write())
            yield from first
            yield from self._leader()
            yield from (Step(other, one.kind, one.sql, one.values) for one in self._pick(first, first, list(write())))
        else:
            yield from self._read()
            self._connection = other
            yield from write()
        yield Step(other, "commit")
        self._connection = own
        yield from self._pick(self._read, write, write)()
        yield self._step("commit")
        self._in_transaction.clear()

    def _savepoint(self):
        name = self._pick("a", "A", '"b"')
        yield self._step("savepoint", f"{self._pick('SAVEPOINT', 'SAVEPOINT', 'RELEASE', 'ROLLBACK TO')} {name}")

    def _view_write(self):
        number = self._number
        choices = (
            f"UPDATE {self._view} SET n = 5 WHERE id = {number()} AND n < 5",
            f"INSERT INTO {self._view} (k, name, n) VALUES ({number()}, {self._word()}, {number()})",
            f"DELETE FROM {self._view} WHERE k = {number()}",
        )
        yield self._step("write", self._pick(*choices))

    def _key_write(self):
        if self._random.random() < 0.4:
            yield self._step("pragma", self._pragma_text("foreign_keys", self._pick(*TRUE_SPELLINGS)))
        change = self._pick(
            "INSERT INTO pet VALUES ({})", "DELETE FROM owner WHERE id = {}", "INSERT INTO owner VALUES ({})"
        )
        yield self._step("write", change.format(self._number()))

    def _search(self):
        word = self._pick(*SEARCH_WORDS)
        yield self._pick(
            self._step("read", f"SELECT rowid, body FROM search WHERE search MATCH '{word}'"),
            self._step("read", self._pick("SELECT body FROM search", f"SELECT count(*) FROM search('{word}')")),
            self._step("write", f"INSERT INTO page (body) VALUES ({self._word()})"),
            self._step("write", f"UPDATE page SET body = {self._word()} WHERE id = {self._number()}"),
            self._step("write", "INSERT INTO search (search) VALUES ('rebuild')"),
        )

    def _blob(self):
        yield self._step("blob", values=(self._number(), self._random.randbytes(3)), form=self._pick("", "read"))
        if self._has("functions", 0.6):
            yield self._step("write", f"UPDATE item SET name = crc(data) WHERE k = {self._number()}")

    def _many(self):
        form, count = self._pick("", "generator"), self._random.randint(0, 4)
        choices = [
            self._step("many", "INSERT INTO log (what) VALUES (?)", [(self._value(),) for _ in range(count)], form),
            self._step(
                "many",
                f"INSERT{self._conflict()} INTO item (k, name, n, code) VALUES (1, {self._text('?')}, 1, ?)",
                [(self._pick(*WORDS), self._value()) for _ in range(count)],
                form,
            ),
            self._step(
                "many", "UPDATE item SET n = n + 2 WHERE k = ?", [(self._number(),) for _ in range(count)], form
            ),
            self._step("copy", "INSERT INTO log (what) VALUES (?)", ["SELECT label FROM tag ORDER BY rowid"], form),
        ]
        if self._has("fts"):
            lookup = "INSERT INTO log (what) VALUES ((SELECT max(body) FROM search WHERE search MATCH ?))"
            choices += [self._step("many", lookup, [(one,) for one in self._random.sample(SEARCH_WORDS, 3)], form)] * 3
        yield self._pick(*choices)

    def _statements(self):
        statements = [self._change() for _ in range(self._random.randint(1, 3))]
        if self._random.random() < 0.4:  # consecutive inserts may be merged
            statements += [f"INSERT INTO tag VALUES ({self._number()}, {self._word()})" for _ in range(2)]
        return statements

    def _script(self):
        if self._random.random() < 0.4:
            yield self._step("script", values=["BEGIN", *self._statements(), "COMMIT"], form="transaction")
        else:
            yield self._step("script", values=self._statements())

    def _file(self):
        """Yield a script in a form that matters only if the shell reads it from a file."""
        form = self._pick("", "large", "large", "latin-1")
        if self._random.random() < 0.5:
            yield self._step("script", values=self._statements(), form=form)
            return
        yield self._step("commit")  # inside a transaction, only the shell lets a file switch foreign keys off
        if self._random.random() < 0.7:
            yield self._step("pragma", "PRAGMA foreign_keys=ON")
        last = self._pick([], [], ["INSERT INTO nowhere VALUES (1)"])
        yield self._step("script", values=["INSERT INTO log (what) VALUES ('migrated')", *REBUILD, *last], form=form)

    def _pragma_text(self, name, value=None):
        name = self._pick(name, name, name.upper(), f'"{name}"', f"main.{name}", f"[{name}]", f"/* c */ {name} /**/")
        argument = "" if value is None else self._pick("={}", " = {}", "({})", " -- c\n= {}").format(value)
        return f"{self._pick('PRAGMA', 'pragma')} {name}{argument}"

    def _pragma(self):
        name = self._pick(*BOOLEAN_PRAGMAS)
        yield self._step("pragma", self._pragma_text(name, self._pick(*TRUE_SPELLINGS, *FALSE_SPELLINGS)))
        yield self._pick(self._step("pragma", self._pragma_text(name)), *self._write())
        if name == "query_only":
            yield self._step("pragma", "PRAGMA query_only=0")

    def _schema_change(self):
        column = self._pick("regexp", "upper", "twice", "lower", "changes")
        choices = (
            f"CREATE TABLE extra (id INTEGER PRIMARY KEY, {column} VARCHAR (9))",
            "CREATE TABLE IF NOT EXISTS extra AS SELECT k, name FROM item ORDER BY id",
            "DROP TABLE IF EXISTS extra",
            "ALTER TABLE extra ADD COLUMN more DEFAULT 1.5",
            "CREATE INDEX IF NOT EXISTS by_k ON tag (k)",
            self._pragma_text("user_version", self._pick(1, "0x10", "'3'", -2)),
        )
        yield self._step("ddl", self._pick(*choices))

    def _temporary_read(self, kind):
        if kind.startswith("fts"):
            return self._step("read", f"SELECT body FROM jot_{kind} WHERE jot_{kind} MATCH 'apple OR pear OR plum'")
        return self._step("read", self._pick("SELECT * FROM memo", "SELECT name, what FROM item, memo WHERE k = 1"))

    def _temporary_step(self):
        kinds = self._temporary.setdefault(self._connection, set())
        kind = self._pick("table", "trigger", *("fts5", "fts4") * self._has("fts"))
        if kind not in kinds:
            kinds.add(kind)
            if kind.startswith("fts"):
                yield self._step("ddl", f"CREATE VIRTUAL TABLE temp.jot_{kind} USING {kind}(body)")
            else:
                yield self._step("ddl", "CREATE TEMP TABLE IF NOT EXISTS memo (what)")
            if kind == "trigger":
                body = f"INSERT INTO {self._pick('memo', 'log')} (what) VALUES ({self._text('new.label')})"
                yield self._step("ddl", f"CREATE TEMP TRIGGER echo AFTER INSERT ON tag BEGIN {body}; END")
        table = f"jot_{kind}" if kind.startswith("fts") else "memo"
        for _ in range(self._random.randint(0, 2)):
            yield self._step("write", f"INSERT INTO {table} VALUES ({self._word()})")
            yield from [self._step("commit")] * self._pick(0, 1)
        yield from self._leader() if self._has("leaders", 0.3) else ()
        yield self._temporary_read(kind)

    def _leader(self):
        yield self._step("leader", form=self._pick("next", "previous"))

    def _copy(self):
        if self._random.random() < 0.4:
            yield self._step("dump")
            return
        yield self._step("commit")
        if not self._has("replaced", 0.7):
            yield self._step("restore", values=self._pick([], [f"DELETE FROM tag WHERE k = {self._number()}"]))
            return
        rows = ", ".join(f"({literal(word)})" for word in WORDS)
        fill = ("DROP TABLE IF EXISTS folded", *self._pick(*FOLDED_SCHEMAS), f"INSERT INTO folded (name) VALUES {rows}")
        yield self._step("restore", values=fill, form="replaced")
        yield self._step("read", "SELECT * FROM folded WHERE lower(name) = 'öl'")
        yield self._step("read", "SELECT * FROM folded WHERE name = 'émile'")
