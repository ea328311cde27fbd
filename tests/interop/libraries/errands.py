"""A huey application, shared by ``huey_consumer`` and by the test that submits tasks."""

from __future__ import annotations

import os

from huey.contrib.sql_huey import SqlHuey
from peewee import IntegerField, Model

from tests.interop.libraries.peewee_database import DqliteDatabase

huey = SqlHuey("errands", database=DqliteDatabase(os.environ["ERRANDS_URL"]))


class Ran(Model):  # type: ignore[misc]
    number = IntegerField()

    class Meta:
        database = huey.storage.database


@huey.task()
def run(number: int) -> int:
    Ran.create(number=number)
    return number * number
