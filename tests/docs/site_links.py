"""Checks the links of a built site by reading its files. No host is contacted."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

PRIVATE_TOP_LEVEL_DOMAINS = {"arpa", "example", "internal", "invalid", "lan", "local", "localhost", "test"}


class HtmlPage(HTMLParser):
    """The links and the anchors of one HTML file."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.anchors = {""}
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, _tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.links.update(value for name, value in attrs if value and name in ("href", "src"))
        self.anchors.update(value for name, value in attrs if value and name == "id")


def broken_links(site: Path) -> list[tuple[str, str]]:
    """Return the page and the target of each link that neither resolves inside ``site`` nor names a public host."""
    site = site.resolve()
    files = [path for path in site.rglob("*") if path.is_file()]
    pages = {path: HtmlPage(path) for path in files if path.suffix == ".html"}
    anchors_by_file = {path: pages[path].anchors if path in pages else {""} for path in files}
    return sorted(
        (str(path.relative_to(site)), link)
        for path, page in pages.items()
        for link in page.links
        if not _is_valid(link, path, anchors_by_file)
    )


def _is_valid(link: str, page: Path, anchors_by_file: Mapping[Path, set[str]]) -> bool:
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return url.scheme in ("http", "https") and _is_public(url.hostname or "")
    target = (page.parent / unquote(url.path)).resolve() if url.path else page
    return unquote(url.fragment) in anchors_by_file.get(target, ())


def _is_public(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_global
    except ValueError:
        return "." in host and host.rpartition(".")[2] not in PRIVATE_TOP_LEVEL_DOMAINS
