"""The manual builds into a site that works from disk, and its search finds the right pages."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import dqlite_py
from harness import REPOSITORY
from tests.docs.pages import DOCS
from tests.docs.site_links import broken_links
from tests.kit.requirements import require_module, require_program, requires
from tests.server.status.chromium import CHROMIUM, Chromium

PAGE_BY_TERM = {
    "high availability": "high-availability.html",
    "quorum": "high-availability.html",
    "failover": "high-availability.html",
    "backup": "backup.html",
    "point-in-time recovery": "backup-storage.html",
    "disaster recovery": "disaster-recovery.html",
    "TLS": "tls.html",
    "authentication": "authentication.html",
    "latency": "performance.html",
    "upgrade": "upgrading.html",
    "disk full": "disk-space.html",
    "change data capture": "change-data-capture.html",
}
# A script, style sheet, font or image that a browser would fetch from another host.
REMOTE_RESOURCE = re.compile(r"""(?:\bsrc=|<link\b[^>]*\bhref=|\burl\(|@import )["']?(?:https?:)?//[^\s"')]*""")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the site. The build is strict, so a broken link or anchor fails it."""
    require_module("mkdocs")
    directory = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", f"--site-dir={directory}"]
    build = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert build.returncode == 0, build.stderr
    return directory


def remote_resources(site: Path) -> set[str]:
    files = [*site.rglob("*.html"), *site.rglob("*.css")]
    return {reference for path in files for reference in REMOTE_RESOURCE.findall(path.read_text())}


def first_results(site: Path, node: str) -> dict[str, str]:
    command = [node, Path(__file__).with_name("search.js"), site, *PAGE_BY_TERM]
    results = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    return {term: next(iter(pages), "") for term, pages in results.items()}


@pytest.mark.extended
def test_the_site_is_complete_self_contained_and_searchable(site: Path) -> None:
    """This is one test, because parallel test processes would each build the site."""
    assert remote_resources(site) == set()
    assert broken_links(site) == []
    assert [page.name for page in site.rglob("*.html") if "```" in page.read_text()] == []
    reference = (site / "python-api.html").read_text()
    assert 'id="dqlite_py.client.Connection.execute"' in reference
    names = [name for name in dqlite_py.__all__ if not name.startswith("SQLITE_")]
    assert [name for name in names if not re.search(rf"\b{name}\b", reference)] == []
    assert first_results(site, require_program("node", "nodejs")) == PAGE_BY_TERM


def test_the_link_check_accepts_only_the_site_and_public_hosts(tmp_path: Path) -> None:
    valid = ["#", "#top", "a%20page.html#top", "../plot.png", "https://etcd.io/docs#faq"]
    missing = ["#bottom", "other.html", "a%20page.html#bottom", "..", "/plot.png", "../../outside.html"]
    private = ["http://localhost:2381", "http://10.0.0.1", "https://mirror.internal", "file:///plot.png"]
    site = tmp_path / "site"
    (site / "guides").mkdir(parents=True)
    (site / "plot.png").touch()
    (tmp_path / "outside.html").touch()
    links = "".join(f'<a href="{link}"></a>' for link in valid + missing + private)
    (site / "guides" / "a page.html").write_text(f'<img id="top" src="lost.png">{links}')
    assert {link for _, link in broken_links(site)} == {"lost.png", *missing, *private}


def test_only_the_architecture_page_refers_to_design_notes() -> None:
    """The site omits the design notes, so a rule that users need belongs in the manual."""
    assert [page.name for page in DOCS.glob("*.md") if "DESIGN.md" in page.read_text()] == ["architecture.md"]


@pytest.mark.long
@pytest.mark.parametrize("page", ["index.html", "decisions/index.html"])
def test_search_works_from_disk_without_a_network(site: Path, page: str) -> None:
    requires(CHROMIUM)
    assert remote_resources(site) == set()
    with Chromium() as browser:
        browser.set_viewport()
        browser.visit((site / page).as_uri())
        browser.call("Emulation.setFocusEmulationEnabled", enabled=True)
        browser.wait("document.readyState == 'complete' && location.protocol == 'file:'")
        browser.run("document.querySelector('.md-search__input').focus()")
        browser.wait("document.querySelector('.md-search-result__meta')?.textContent.includes('Type to start')")
        for term, expected in PAGE_BY_TERM.items():
            browser.run("document.querySelector('.md-search__input').select()")
            browser.call("Input.insertText", text=term)
            browser.call("Input.dispatchKeyEvent", type="keyUp")
            browser.wait(f"document.querySelector('.md-search-result__link')?.pathname.endsWith('/{expected}')")
        assert [url for url in browser.requests if not url.startswith(("file:", "blob:", "data:"))] == []
        assert browser.errors == []
