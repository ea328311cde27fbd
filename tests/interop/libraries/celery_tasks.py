"""A Celery application, shared by its worker and by the test that submits tasks."""

from __future__ import annotations

import os

from celery import Celery

app = Celery(broker=f"sqla+{os.environ['TASKS_URL']}", backend=f"db+{os.environ['TASKS_URL']}")


@app.task  # type: ignore[untyped-decorator]
def square(number: int) -> int:
    return number * number
