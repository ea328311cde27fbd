"""A small shop application written for sqlite3, which runs unchanged on a cluster.

Each step stores a unique reference in the same transaction as its effect. When the outcome of a
step is unknown, the shop looks the reference up, as any careful program would.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from hashlib import sha256
from itertools import count
from random import Random
from typing import Any

SCHEMA = """
CREATE TABLE product (
    id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, cents INTEGER NOT NULL CHECK (cents > 0),
    stock INTEGER NOT NULL CHECK (stock >= 0), facts TEXT NOT NULL CHECK (json_valid(facts)),
    picture BLOB
);
CREATE TABLE "order" (
    id INTEGER PRIMARY KEY AUTOINCREMENT, reference TEXT NOT NULL UNIQUE, customer TEXT NOT NULL
);
CREATE TABLE line (
    order_id INTEGER NOT NULL REFERENCES "order" ON DELETE CASCADE,
    product_id INTEGER NOT NULL REFERENCES product,
    quantity INTEGER NOT NULL CHECK (quantity > 0),
    PRIMARY KEY (order_id, product_id)
) WITHOUT ROWID;
CREATE TABLE done (reference TEXT PRIMARY KEY, what TEXT NOT NULL);
CREATE VIRTUAL TABLE catalogue USING fts5(name, facts);
CREATE TRIGGER listed AFTER INSERT ON product BEGIN
    INSERT INTO catalogue (rowid, name, facts) VALUES (new.id, new.name, new.facts);
END;
CREATE TRIGGER relisted AFTER UPDATE OF facts ON product BEGIN
    UPDATE catalogue SET facts = new.facts WHERE rowid = new.id;
END;
CREATE TRIGGER taken AFTER INSERT ON line BEGIN
    UPDATE product SET stock = stock - new.quantity WHERE id = new.product_id;
END;
CREATE TRIGGER returned AFTER DELETE ON line BEGIN
    UPDATE product SET stock = stock + old.quantity WHERE id = old.product_id;
END;
"""
BEST_SELLERS = """
    SELECT name, sum(quantity) AS sold, rank() OVER (ORDER BY sum(quantity) DESC, name),
        sum(sum(quantity * cents)) OVER (ORDER BY product.id)
    FROM line JOIN product ON product.id = product_id GROUP BY product.id ORDER BY product.id
"""
COLOURS = ("red", "green", "blue")
PRODUCTS = 12
STOCK = 20


class Shop:
    """The shop's logic on one connection. ``module`` is the driver, for its exception classes."""

    def __init__(self, connection: Any, module: Any) -> None:
        self.connection = connection
        self.module = module
        self.repeated = 0
        names = ("TransactionLost", "OutcomeUnknown")  # sqlite3 has neither
        self._again = tuple(getattr(module, name) for name in names if hasattr(module, name))

    def open(self) -> None:
        """Create the tables and insert the products."""
        self.connection.execute("PRAGMA foreign_keys = ON")
        self.connection.executescript(SCHEMA)
        rows = [
            (f"cup {number}", 100 + number, STOCK, json.dumps({"colour": COLOURS[number % 3]}))
            for number in range(PRODUCTS)
        ]
        insert = "INSERT INTO product (name, cents, stock, facts) VALUES (?, ?, ?, ?)"
        self.connection.executemany(insert, rows)
        self.connection.commit()

    def do(self, reference: str, step: Callable[[Any, str], None]) -> bool:
        """Run a step exactly once; return whether the shop's constraints allowed it."""
        for attempt in count():
            self.repeated += attempt > 0
            try:
                if attempt and self._is_done(reference):
                    return True
                self.connection.execute("INSERT INTO done VALUES (?, ?)", (reference, step.__name__))
                step(self.connection, reference)
                self.connection.commit()
            except self.module.IntegrityError:
                self.connection.rollback()
                return attempt > 0 and self._is_done(reference)
            except self._again:
                self.connection.rollback()
            else:
                return True
        raise AssertionError("count() has no end")

    def _is_done(self, reference: str) -> bool:
        query = "SELECT 1 FROM done WHERE reference = ?"
        found = self.connection.execute(query, (reference,)).fetchone()
        self.connection.commit()
        return found is not None

    def report(self) -> dict[str, Any]:
        """Return the results of queries that must be equal for two shops with the same history."""
        queries = {
            "best sellers": BEST_SELLERS,
            "shelves": "SELECT id, stock, facts ->> '$.colour' FROM product ORDER BY id",
            "green": "SELECT rowid FROM catalogue WHERE catalogue MATCH 'green' ORDER BY rowid",
            "orders": 'SELECT id, reference, customer FROM "order" ORDER BY id',
            "steps": "SELECT what, count(*) FROM done GROUP BY what ORDER BY what",
            "lines": "SELECT * FROM line ORDER BY order_id, product_id",
            "wrong": "PRAGMA foreign_key_check",
        }
        found = {name: self.connection.execute(sql).fetchall() for name, sql in queries.items()}
        pictures = self.connection.execute("SELECT picture FROM product ORDER BY id")
        found["pictures"] = [sha256(picture or b"").hexdigest() for (picture,) in pictures]
        self.connection.rollback()
        return found


def some_step(random: Random) -> Callable[[Any, str], None]:
    """Return a random step: an order, a cancellation, a refill or a product update."""
    products = random.sample(range(1, PRODUCTS + 1), random.randint(1, 3))
    quantity, customer = random.randint(1, 4), f"customer {random.randrange(5)}"
    picture, colour = random.randbytes(random.randrange(1, 20_000)), random.choice(COLOURS)

    def order(connection: Any, reference: str) -> None:
        insert = 'INSERT INTO "order" (reference, customer) VALUES (?, ?)'
        number = connection.execute(insert, (reference, customer)).lastrowid
        lines = [(number, product, quantity) for product in products]
        connection.executemany("INSERT INTO line VALUES (?, ?, ?)", lines)

    def cancel(connection: Any, reference: str) -> None:
        query = 'SELECT min(id) FROM "order" WHERE customer = ?'
        oldest = connection.execute(query, (customer,)).fetchone()
        connection.execute('DELETE FROM "order" WHERE id = ?', oldest)

    def refill(connection: Any, reference: str) -> None:
        sql = "UPDATE product SET stock = stock + :quantity WHERE id = :id"
        connection.execute(sql, {"quantity": quantity, "id": products[0]})

    def paint(connection: Any, reference: str) -> None:
        sql = "UPDATE product SET picture = ?, facts = json_set(facts, '$.colour', ?) WHERE id = ?"
        connection.execute(sql, (picture, colour, products[0]))

    return random.choices((order, cancel, refill, paint), (6, 2, 2, 1))[0]


def run(shop: Shop, seed: int, steps: int) -> list[bool]:
    """Run ``steps`` steps, which the seed determines; return which of them were allowed."""
    random = Random(seed)
    return [shop.do(f"step {number}", some_step(random)) for number in range(steps)]
