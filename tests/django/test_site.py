"""The site from docs/django.md, on three servers whose leader is killed while it is in use."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.machines import Machine, Machines
from harness.processes import eventually
from tests.docs.pages import DOCS, PAGE_REQUIREMENTS, PageRunner
from tests.kit.requirements import require_module, requires

pytestmark = pytest.mark.process

VISITS = 30
DONE = "visited"
# A user logs in and adds items one by one on an admin page.
VISITOR = f"""
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
import django
django.setup()
from django.conf import settings
settings.ALLOWED_HOSTS.append("testserver")
from django.test import Client
from items.models import Item
client = Client()
ann = {{"username": "ann", "password": "secret", "next": "/admin/"}}
answer = client.post("/admin/login/", ann)
assert answer.status_code == 302, answer.content
for number in range({VISITS}):
    answer = client.post("/admin/items/item/add/", {{"name": f"item {{number}}", "stock": number}})
    assert answer.status_code == 302, answer.content
    page = client.get("/admin/items/item/?o=-1").content.decode()
    assert f"Item object ({{number + 2}})" in page, page
    with open("{DONE}", "a") as file:
        print(number, file=file)
print(list(Item.objects.filter(name__startswith="item").order_by("stock").values_list("name")))
"""


def leader(machines: Machines) -> Machine:
    found = machines.all[0].run("dqlite-py status --cluster --endpoints 10.0.0.1:2379 -o json")
    rows = json.loads(found.stdout)
    (endpoint,) = [row["endpoint"] for row in rows if row["role"] == "leader"]
    return next(one for n, one in enumerate(machines.all, 1) if f"10.0.0.{n}:" in endpoint)


def test_a_site_keeps_working_when_the_leader_is_killed(tmp_path: Path) -> None:
    require_module("django")
    requires(*PAGE_REQUIREMENTS)
    with Machines(3, tmp_path) as machines, ThreadPoolExecutor(1) as thread:
        typist = PageRunner(machines)
        typist.start_cluster()
        typist.run_page(DOCS / "django.md")
        first = machines.all[0]
        (first.folder / "visitor.py").write_text(VISITOR)
        visiting = thread.submit(first.run, "python visitor.py", 400.0)
        eventually(lambda: visiting.done() or (first.folder / DONE).exists(), "a visit", 200.0)
        leader(machines).die()
        done = visiting.result()
        assert done.returncode == 0, done.stderr
        assert done.stdout == f"{[(f'item {number}',) for number in range(VISITS)]}\n"
