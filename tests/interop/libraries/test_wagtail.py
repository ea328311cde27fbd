"""Wagtail, which stores a tree of pages and a search index."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.processes import Cluster, eventually, spawn
from tests.kit.requirements import require_module

require_module("wagtail")

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(600)]

SETTINGS = """
DATABASES = {{
    "default": {{
        "ENGINE": "dqlite_py.django", "HOST": "{hosts}", "NAME": "wagtail", "CONN_MAX_AGE": None
    }}
}}
"""
# Adds pages until it is stopped, each below the previous page or below the first.
EDITOR = """
import pathlib
from home.models import HomePage
from wagtail.models import Page
home = above = HomePage.objects.get()
for number in range(5000):
    page = HomePage(title=f"lamp number{number}", slug=f"lamp-{number}")
    above.add_child(instance=page)
    page.save_revision().publish()
    above = home if number % 5 == 4 else page
    pathlib.Path("added").write_text(f"{number + 1}")
    if pathlib.Path("stop").exists():
        break
assert home.get_descendants().count() == number + 1
assert Page.objects.search("lamp").count() == number + 1
assert [page.slug for page in Page.objects.search("number3")] == ["lamp-3"]
assert Page.find_problems() == ([],) * 5, Page.find_problems()
"""


def test_the_page_tree_stays_consistent(cluster: Cluster, kill_leader: Callable[[], None], tmp_path: Path) -> None:
    def run(*command: str) -> None:
        subprocess.run([sys.executable, *command], cwd=tmp_path, check=True, capture_output=True)

    run("-c", "from wagtail.bin.wagtail import main; main()", "start", "shop", ".")
    with (tmp_path / "shop" / "settings" / "base.py").open("a") as settings:
        settings.write(SETTINGS.format(hosts=",".join(cluster.endpoints)))
    run("manage.py", "migrate")
    (tmp_path / "editor.py").write_text(EDITOR)
    log, added = tmp_path / "editor.log", tmp_path / "added"
    script = f"import os; os.chdir({str(tmp_path)!r}); exec(open('editor.py').read())"
    with log.open("wb") as output:
        editor = spawn([sys.executable, str(tmp_path / "manage.py"), "shell", "-v", "0", "-c", script], output)
        try:
            for count in (5, 10):
                eventually(
                    lambda count=count: added.exists() and int(added.read_text() or 0) >= count, "pages are added", 60
                )
                kill_leader()
        finally:
            (tmp_path / "stop").touch()
            code = editor.wait(90)
    assert code == 0, log.read_text()
