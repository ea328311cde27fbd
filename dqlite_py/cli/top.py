"""``dqlite-py top``: a live view of the cluster's members, problems and metrics in a terminal."""

from __future__ import annotations

import json
import os
import select
import shutil
import sys
import termios
import textwrap
import time
import tty
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise, zip_longest
from typing import Any, Final

import click

from dqlite_py.admin.remote import diagnosis  # noqa: F401 - loaded now, because an upgrade may replace the file
from dqlite_py.admin.remote.endpoints import (
    CallRefused,
    ClientTlsOptions,
    ServerTarget,
    connection_options,
    parse_endpoints,
)
from dqlite_py.admin.remote.rpc import ServerCallFailed, call_first_available
from dqlite_py.cli.output import COLUMN_GAP, display_width, format_line
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.admin_pb2 import OverviewRequest
from dqlite_py.server.status.formatting import format_quantity

SPARKLINE_CHARACTERS: Final = "▁▂▃▄▅▆▇█"
MAX_SPARKLINE_WIDTH: Final = 40
MIN_SPARKLINE_WIDTH: Final = 10  # a narrower one is not drawn
UNREACHABLE_ROLE: Final = "Unreachable"
ENTER_SCREEN, LEAVE_SCREEN = "\x1b[?1049h\x1b[?25l", "\x1b[?25h\x1b[?1049l"
CURSOR_HOME, CLEAR_BELOW, CLEAR_TO_LINE_END = "\x1b[H", "\x1b[J", "\x1b[K"
# SGR codes, ECMA-48 section 8.3.117.
STYLE_PLAIN, STYLE_DIM, STYLE_HEALTHY, STYLE_WARNING, STYLE_PROBLEM = "", "2", "1;32", "1;33", "1;31"
StyledLine = tuple[str, str]  # style and text


@click.command("top", cls=SuggestingCommand)
@click.option("-1", "once", is_flag=True, help="Print once and exit. This is the default in a pipe.")
@click.option(
    "--interval", type=click.FloatRange(min=1), default=5.0, show_default=True, help="Refresh interval in seconds."
)
@connection_options
def command(once: bool, interval: float, endpoints: str, tls: ClientTlsOptions) -> None:
    """Show a live view of the cluster's members, problems and metrics.

    The first endpoint that responds collects the data from all members. Press q to quit. Set
    NO_COLOR to disable colors.
    """
    targets = parse_endpoints(endpoints, tls)
    overview = _fetch_overview(targets)
    if once or not sys.stdout.isatty():
        for _, text in render_overview(overview, shutil.get_terminal_size().columns):
            click.echo(text)
        return
    with _screen():
        while True:
            _draw(overview)
            if _wait_or_quit(interval):
                return
            try:
                overview = _fetch_overview(targets)
            except CallRefused as error:
                overview = {**overview, "findings": [{"what": error.message, "remedy": ""}]}


def _fetch_overview(targets: list[ServerTarget]) -> dict[str, Any]:
    try:
        _, response = call_first_available(targets, OverviewRequest())
    except ServerCallFailed as error:
        if error.is_unimplemented:
            raise CallRefused(
                f"{error.target} does not support `top`, because it does not run dqlite-py. "
                "Use `dqlite-py status --cluster` instead"
            ) from None
        raise
    overview: dict[str, Any] = json.loads(response.json)
    return overview


# --- rendering ------------------------------------------------------------------------------------
def render_overview(overview: Mapping[str, Any], width: int) -> Iterator[StyledLine]:
    """Yield the styled lines of a cluster overview for a terminal of ``width`` columns."""
    findings, members = overview["findings"], overview["members"]
    leader = next((item["name"] for item in members if item["role"] == "leader"), "")
    clock = time.strftime("%H:%M:%S", time.localtime(overview["at_s"]))
    count = f"{format_quantity(len(findings), 'problem', 'problems')} found"
    yield (_style_of(findings[0]), count) if findings else (STYLE_HEALTHY, "Cluster is healthy")
    size = format_quantity(len(members), "member", "members")
    yield STYLE_DIM, printable(f"{size}, leader: {leader or 'none'}. Reported by {overview['seen_by']} at {clock}")
    for item in findings:
        yield STYLE_PLAIN, ""
        yield from ((_style_of(item), text) for text in _wrap(item["what"], width))
        yield from ((STYLE_PLAIN, text) for text in _wrap(item["remedy"], width))
    yield STYLE_PLAIN, ""
    names = [figure["name"] for item in members for figure in item["figures"]]
    heads = ["Member", "Role", *dict.fromkeys(names)]
    rows = [
        (
            [item["name"], item["role"].capitalize(), *(figure["value"] for figure in item["figures"])],
            item["figures"][:1],
        )
        for item in members
    ]
    for item, (cells, _) in zip(members, rows, strict=True):
        if item["silent"]:
            cells[1:] = [UNREACHABLE_ROLE]
    yield from _table(heads, rows, width, "Lag (1 h)")
    yield STYLE_PLAIN, ""
    shown = [([item["name"], item["value"], item["note"]], [item]) for item in overview["figures"]]
    yield from _table(["Metric", "Value", "Details"], shown, width, "Last hour")


def _style_of(finding: Mapping[str, str]) -> str:
    """Return the style of a finding. The report of a failed call has no severity."""
    return STYLE_WARNING if finding.get("severity") == "warning" else STYLE_PROBLEM


def _wrap(text: str, width: int) -> list[str]:
    """Escape and wrap a text, without breaking flags and commands at their hyphens."""
    return textwrap.wrap(printable(text), width, break_on_hyphens=False)


def _table(
    heads: Sequence[str],
    rows: Sequence[tuple[Sequence[str], Sequence[Mapping[str, Any]]]],
    width: int,
    history_heading: str,
) -> Iterator[StyledLine]:
    """Yield the styled lines of a ``top`` table for a terminal of ``width`` characters.

    Each item of ``rows`` is a pair: the row's cells, and its metrics. If there is enough space, a
    row ends with a sparkline that shows its first metric over the last hour.
    """
    texts = [[printable(cell.replace("\u202f", " ")) for cell in cells] for cells, _ in rows]
    widths = [max(map(display_width, column)) for column in zip_longest(heads, *texts, fillvalue="")]
    left = min(width - sum(widths) - COLUMN_GAP * len(widths), MAX_SPARKLINE_WIDTH)
    history = [history_heading] if left >= MIN_SPARKLINE_WIDTH else []
    yield STYLE_DIM, format_line([*heads, *history], [*widths, *[0] * len(history)])
    for cells, (_, figures) in zip(texts, rows, strict=True):
        text = format_line(cells, widths[: len(cells)])
        troubled = any(one["troubled"] for one in figures) or cells[1] == UNREACHABLE_ROLE
        if figures and left >= MIN_SPARKLINE_WIDTH:
            text += " " * (sum(widths) + COLUMN_GAP * len(widths) - display_width(text))
            text += sparkline(figures[0]["hour"], left, figures[0]["least"])
        yield STYLE_PROBLEM if troubled else STYLE_PLAIN, text.rstrip()


def sparkline(hour: Sequence[float | None], count: int, min_scale: float) -> str:
    """Draw an hour of metric samples as a text bar chart of ``count`` characters.

    Each bar shows the maximum of its time interval.
    """
    ends = [at * len(hour) // count for at in range(count + 1)]
    parts = [[one for one in hour[a:b] if one is not None] for a, b in pairwise(ends)]
    top = max((max(part) for part in parts if part), default=0)
    scale = (len(SPARKLINE_CHARACTERS) - 1) / max(top, min_scale)
    return "".join(SPARKLINE_CHARACTERS[round(max(part) * scale)] if part else " " for part in parts)


# --- the terminal ---------------------------------------------------------------------------------
@contextmanager
def _screen() -> Iterator[None]:
    """Switch to the alternate screen with unbuffered keys, and restore the terminal on exit."""
    keys = sys.stdin.fileno() if sys.stdin.isatty() else None
    before = None if keys is None else termios.tcgetattr(keys)
    try:
        if keys is not None:
            tty.setcbreak(keys)
        click.echo(ENTER_SCREEN, nl=False)
        yield
    except KeyboardInterrupt:
        pass
    finally:
        click.echo(LEAVE_SCREEN, nl=False)
        if keys is not None and before is not None:
            termios.tcsetattr(keys, termios.TCSADRAIN, before)


def _draw(overview: Mapping[str, Any]) -> None:
    size = shutil.get_terminal_size()
    drawn = list(render_overview(overview, size.columns))
    if len(drawn) > size.lines - 1:
        drawn = [*drawn[: size.lines - 2], (STYLE_DIM, "Enlarge the window to see more.")]
    has_colors = not os.environ.get("NO_COLOR")
    texts = (
        f"\x1b[{style}m{text}\x1b[0m" if style and has_colors else text
        for style, text in ((style, _clipped(text, size.columns)) for style, text in drawn)
    )
    click.echo(CURSOR_HOME + "".join(f"{text}{CLEAR_TO_LINE_END}\r\n" for text in texts) + CLEAR_BELOW, nl=False)


def _clipped(text: str, width: int) -> str:
    while display_width(text) > width:
        text = text[:-1]
    return text


def _wait_or_quit(interval_s: float) -> bool:
    """Wait for the next refresh. Return True early if the user pressed q."""
    until_s = time.monotonic() + interval_s
    keys = [sys.stdin] if sys.stdin.isatty() else []
    while (left_s := until_s - time.monotonic()) > 0:
        if select.select(keys, [], [], left_s)[0] and os.read(sys.stdin.fileno(), 1) in {b"q", b""}:
            return True
    return False
