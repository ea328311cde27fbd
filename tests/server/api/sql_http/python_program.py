"""A program that uses pyrqlite and its SQLAlchemy dialect, and prints what they observed."""

from __future__ import annotations

import json
import sys

import pyrqlite.dbapi2  # type: ignore[import-not-found]
from sqlalchemy import create_engine, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column


class Base(DeclarativeBase):
    """The declarative base of the mapped class."""


class Item(Base):
    """A row of the test table."""

    __tablename__ = "py"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)
    stock: Mapped[int]


def main(endpoint: str) -> None:
    """Write through SQLAlchemy, then write and read through pyrqlite."""
    host, port = endpoint.split(":")
    engine = create_engine(f"rqlite+pyrqlite://{endpoint}/")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Item(name="lamp", stock=3))
        session.commit()
        refused = ""
        try:
            session.add(Item(name="lamp", stock=4))
            session.commit()
        except DBAPIError as error:
            refused = str(error)
            session.rollback()
        names = list(session.scalars(select(Item.name)))
    connection = pyrqlite.dbapi2.connect(host=host, port=int(port))
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO py (name, stock) VALUES (?, ?)", ("Stühle", (1 << 53) + 1))
        ids = [1, cursor.lastrowid]
        cursor.execute("SELECT id, name, stock FROM py ORDER BY id")
        rows = [list(row.values()) for row in cursor.fetchall()]
    connection.close()
    print(json.dumps({"ids": ids, "rows": rows, "refused": refused, "names": names}))


if __name__ == "__main__":
    main(sys.argv[1])
