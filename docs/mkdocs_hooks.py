"""MkDocs hooks that turn the Markdown written for GitHub into a site that works from disk."""

from __future__ import annotations

import json
import posixpath
import re
from pathlib import Path
from typing import TYPE_CHECKING

from mkdocs.plugins import event_priority, get_plugin_logger
from mkdocs.structure.files import File

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig
    from mkdocs.structure.files import Files
    from mkdocs.structure.pages import Page

log = get_plugin_logger("dqlite_py")

REPOSITORY = Path(__file__).resolve().parent.parent
API_PAGE = "python-api.md"
DECISIONS_INDEX = "decisions/index.md"
# The files outside docs/ that are part of the site, and their names there.
ADDED_FILES = {
    "README.md": "index.md",
    "SECURITY.md": "security.md",
    "CHANGELOG.md": "changelog.md",
    "deploy/prometheus-alerts.yaml": "prometheus-alerts.yaml",
    "deploy/grafana-dashboard.json": "grafana-dashboard.json",
}
FENCE_OR_LINK = re.compile(
    r"^```(?P<language>\w*)[^\n]*\n(?P<code>.*?)^```$"
    r"|(?P<image>!?)\[(?P<text>(?:`[^`\n]*`|[^\[\]`\n])*)\]\((?P<path>[^)#\s:]+)(?P<anchor>#[^)\s]*)?\)",
    re.DOTALL | re.MULTILINE,
)
# GitHub hides these comments. On the site, mkdocstrings replaces them with docstrings.
API_COMMENT = re.compile(r"^<!-- (::: \S+) -->$", re.MULTILINE)
SEARCH_SCRIPT = "search/offline.js"
# A page that was opened from disk may start a worker from a blob, but not from a file.
START_WORKER_FROM_BLOB = """if (location.protocol === "file:") {
  window.Worker = class extends Worker {
    constructor() {
      super(URL.createObjectURL(new Blob([%s], {type: "text/javascript"})));
    }
  };
}
"""


def on_config(config: MkDocsConfig) -> None:
    """Use GitHub's anchors, and load the script for offline search before the theme's own."""
    config.mdx_configs["toc"]["slugify"] = _github_anchor
    config.extra["polyfills"] = [SEARCH_SCRIPT]
    config.theme.static_templates.discard("404.html")  # its links are absolute, so they need a web server


def _github_anchor(heading: str, separator: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the files from outside docs/, and a list of the design decisions."""
    for source, name in ADDED_FILES.items():
        files.append(File.generated(config, name, abs_src_path=str(REPOSITORY / source)))
    lines = ["# Design decisions", ""]
    for decision in sorted((REPOSITORY / "docs" / "decisions").glob("*.md")):
        title = decision.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
        lines.append(f"- [{title}]({decision.name})")
    files.append(File.generated(config, DECISIONS_INDEX, content="\n".join(lines)))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Drop the words that tell tests how to run a code block, and adapt links to the site."""

    def adapt(match: re.Match[str]) -> str:
        if match["code"] is not None:
            return f"```{match['language']}\n{match['code']}```"
        return _site_link(match, page.file.src_uri)

    return API_COMMENT.sub(r"\1", FENCE_OR_LINK.sub(adapt, markdown))


def _site_link(link: re.Match[str], page_name: str) -> str:
    """Return the Markdown for a relative link on the page ``page_name``.

    The site cannot link to other files of the repository, so it shows their paths instead.
    """
    page_directory = posixpath.dirname(page_name)
    source_directory = "" if page_name in ADDED_FILES.values() else posixpath.join("docs", page_directory)
    target = posixpath.normpath(posixpath.join(source_directory, link["path"]))
    if target == "docs/decisions":
        name = DECISIONS_INDEX
    elif target in ADDED_FILES or target.startswith("docs/"):
        name = ADDED_FILES.get(target, target.removeprefix("docs/"))
    else:
        if not (REPOSITORY / target).exists():
            log.warning("%s links to %s, which does not exist", page_name, target)
        if page_name == API_PAGE:  # its links to the source stand in for docstrings on GitHub
            return link["text"]
        text_is_file_name = link["text"].strip("`") in (target, posixpath.basename(target))
        return f"`{target}`" if text_is_file_name else f"{link['text']} (`{target}`)"
    path = posixpath.relpath(name, page_directory or ".")
    return f"{link['image']}[{link['text']}]({path}{link['anchor'] or ''})"


@event_priority(-100)  # after the search plugin has written its index
def on_post_build(config: MkDocsConfig) -> None:
    """Wrap the search index and the search worker in scripts, which a page can load from disk."""
    site = Path(config.site_dir)
    index = (site / "search" / "search_index.json").read_text(encoding="utf-8")
    (site / "search" / "search_index.js").write_text(f"var __index = {index}", encoding="utf-8")
    (worker,) = site.glob("assets/javascripts/workers/search.*.min.js")
    script = START_WORKER_FROM_BLOB % json.dumps(worker.read_text(encoding="utf-8"))
    (site / SEARCH_SCRIPT).write_text(script, encoding="utf-8")
