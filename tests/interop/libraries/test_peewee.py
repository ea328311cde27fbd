"""peewee, through the documented way to override how a database connects."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.kit.requirements import require_module

peewee = require_module("peewee")

from playhouse.migrate import SqliteMigrator, migrate  # noqa: E402

from tests.interop.libraries.peewee_database import DqliteDatabase  # noqa: E402

pytestmark = pytest.mark.process


db = peewee.DatabaseProxy()


class Person(peewee.Model):
    name = peewee.CharField(unique=True)

    class Meta:
        database = db


class Pet(peewee.Model):
    owner = peewee.ForeignKeyField(Person, backref="pets", on_delete="CASCADE")
    name = peewee.CharField()

    class Meta:
        database = db


def test_peewee_models_keep_their_relations(url: str, steps: Callable[[], Iterator[int]]) -> None:
    db.initialize(DqliteDatabase(url))
    with db:
        db.create_tables([Person, Pet])
        assert db.get_tables() == ["person", "pet"]
    for number in steps():
        with db, db.atomic():
            person = Person.create(name=f"person {number}")
            pets = [{"owner": person, "name": f"cat {number}"}, {"owner": person, "name": "dog"}]
            Pet.insert_many(pets).execute()
            with db.atomic() as inner:
                Pet.delete().execute()
                inner.rollback()
            Pet.delete().where(Pet.owner == person, Pet.name == "dog").execute()
    with db:
        pairs = Pet.select(Pet, Person).join(Person).order_by(Pet.id)
        found = [(pet.owner.name, pet.name) for pet in pairs]
        assert found == [(f"person {n}", f"cat {n}") for n in range(number + 1)]
        migrator = SqliteMigrator(db.obj)
        migrate(
            migrator.add_column("pet", "age", peewee.IntegerField(default=1)),
            migrator.rename_column("pet", "name", "called"),
            migrator.drop_not_null("pet", "called"),
        )
        assert [one.name for one in db.get_columns("pet")] == ["id", "owner_id", "called", "age"]
        assert db.execute_sql("SELECT count(*) FROM pet").fetchone() == (number + 1,)
