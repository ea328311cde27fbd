"""``dqlite-py top``: the status page in a terminal."""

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
from itertools import pairwise
from typing import Any, Final

import click

from dqlite_py.cli.endpoints import (
    CallRefused,
    ClientTls,
    Target,
    connection_options,
    parse_endpoints,
)
from dqlite_py.cli.nearest import GuidedCommand
from dqlite_py.cli.output import GAP, line_of, width_of
from dqlite_py.cli.rpc import Unanswered, first_answer
from dqlite_py.pb.admin_pb2 import OverviewRequest, OverviewResponse
from dqlite_py.system.escaping import printable

OVERVIEW: Final = "/dqlite.v1.Admin/Overview"
BARS: Final = "▁▂▃▄▅▆▇█"
MOST_BARS: Final = 40
FEWEST_BARS: Final = 8  # a narrower one is not drawn
BEGIN, HOME, REST, END = "\x1b[?1049h\x1b[?25l", "\x1b[H", "\x1b[J", "\x1b[?25h\x1b[?1049l"
END_OF_LINE: Final = "\x1b[K"
PLAIN, QUIET, WELL, WRONG = "", "2", "1;32", "1;31"  # SGR codes, ECMA-48 section 8.3.117
Line = tuple[str, str]  # style and text


@click.command("top", cls=GuidedCommand)
@click.option("-1", "once", is_flag=True, help="Print once, as into a pipe.")
@click.option(
    "--interval",
    type=click.FloatRange(min=1),
    default=5.0,
    show_default=True,
    help="Seconds between two looks.",
)
@connection_options
def command(once: bool, interval: float, endpoints: str, tls: ClientTls) -> None:
    """Show all members, what is wrong, and the last hour, until q is pressed.

    One server is asked, and asks the others. NO_COLOR turns colours off.
    """
    targets = parse_endpoints(endpoints, tls)
    now = _look(targets)
    if once or not sys.stdout.isatty():
        for _, text in lines(now, shutil.get_terminal_size().columns):
            click.echo(text)
        return
    with _screen():
        while True:
            _draw(now)
            if _is_over(interval):
                return
            try:
                now = _look(targets)
            except CallRefused as error:
                now = {**now, "findings": [{"what": error.message, "remedy": ""}]}


def _look(targets: list[Target]) -> dict[str, Any]:
    try:
        _, answer = first_answer(targets, OVERVIEW, OverviewRequest(), OverviewResponse)
    except Unanswered as error:
        if error.is_unknown:
            raise CallRefused(
                f"{error.target}: it runs an earlier version, or is etcd: `dqlite-py status "
                "--cluster` shows what it tells"
            ) from None
        raise
    found: dict[str, Any] = json.loads(answer.json)
    return found


# --- rendering ------------------------------------------------------------------------------------
def lines(now: Mapping[str, Any], width: int) -> Iterator[Line]:
    """Yield the styled lines of a cluster overview for a terminal of ``width`` columns."""
    found, members = now["findings"], now["members"]
    leader = next((one["name"] for one in members if one["role"] == "leader"), "")
    clock = time.strftime("%H:%M:%S", time.localtime(now["at_s"]))
    count = f"{len(found)} things are wrong" if len(found) > 1 else "One thing is wrong"
    yield (WRONG, count) if found else (WELL, "All is well")
    voices = f"{len(members)} member{'s' * (len(members) != 1)}"
    seen = printable(f"{voices}, {leader or 'nobody'} leads")
    yield QUIET, f"{seen}; seen by {printable(now['seen_by'])} at {clock}"
    for one in found:
        yield PLAIN, ""
        yield from ((WRONG, text) for text in textwrap.wrap(printable(one["what"]), width))
        yield from ((PLAIN, text) for text in textwrap.wrap(printable(one["remedy"]), width))
    yield PLAIN, ""
    names = [figure["name"] for one in members for figure in one["figures"]]
    heads = ["Member", "Role", *dict.fromkeys(names)]
    rows = [
        (
            [one["name"], one["role"], *(figure["value"] for figure in one["figures"])],
            one["figures"][:1],
        )
        for one in members
    ]
    for one, (cells, _) in zip(members, rows, strict=True):
        if one["silent"]:
            cells[1:] = ["silent", one["silent"]]
    yield from _table(heads, rows, width)
    yield PLAIN, ""
    shown = [([one["name"], one["value"], one["note"]], [one]) for one in now["figures"]]
    yield from _table(["The last hour", "", ""], shown, width)


def _table(
    heads: Sequence[str],
    rows: Sequence[tuple[Sequence[str], Sequence[Mapping[str, Any]]]],
    width: int,
) -> Iterator[Line]:
    """Yield a table, with a sparkline of each row's metric if it fits."""
    texts = [[printable(cell.replace("\u202f", " ")) for cell in cells] for cells, _ in rows]
    full = [cells for cells in texts if len(cells) == len(heads)]
    widths = [max(map(width_of, column)) for column in zip(heads, *full, strict=True)]
    left = min(width - sum(widths) - GAP * len(widths), MOST_BARS)
    yield QUIET, line_of(heads, widths)
    for cells, (_, figures) in zip(texts, rows, strict=True):
        text = line_of(cells, widths[: len(cells)])
        troubled = any(one["troubled"] for one in figures) or len(cells) < len(heads)
        if figures and left >= FEWEST_BARS:
            text += " " * (sum(widths) + GAP * len(widths) - width_of(text))
            text += bars(figures[0]["hour"], left, figures[0]["least"])
        yield WRONG if troubled else PLAIN, text.rstrip()


def bars(hour: Sequence[float | None], count: int, least: float) -> str:
    """Return an hour of samples as ``count`` bars, each showing the maximum of its interval."""
    ends = [at * len(hour) // count for at in range(count + 1)]
    parts = [[one for one in hour[a:b] if one is not None] for a, b in pairwise(ends)]
    top = max((max(part) for part in parts if part), default=0)
    scale = (len(BARS) - 1) / max(top, least)
    return "".join(BARS[round(max(part) * scale)] if part else " " for part in parts)


# --- the terminal ---------------------------------------------------------------------------------
@contextmanager
def _screen() -> Iterator[None]:
    """Switch to the alternate screen with unbuffered keys, and restore the terminal on exit."""
    keys = sys.stdin.fileno() if sys.stdin.isatty() else None
    before = None if keys is None else termios.tcgetattr(keys)
    try:
        if keys is not None:
            tty.setcbreak(keys)
        click.echo(BEGIN, nl=False)
        yield
    except KeyboardInterrupt:
        pass
    finally:
        click.echo(END, nl=False)
        if keys is not None and before is not None:
            termios.tcsetattr(keys, termios.TCSADRAIN, before)


def _draw(now: Mapping[str, Any]) -> None:
    size = shutil.get_terminal_size()
    drawn = list(lines(now, size.columns))
    if len(drawn) > size.lines - 1:
        drawn = [*drawn[: size.lines - 2], (QUIET, "A taller window shows the rest.")]
    has_colors = not os.environ.get("NO_COLOR")
    texts = (
        f"\x1b[{look}m{text}\x1b[0m" if look and has_colors else text
        for look, text in ((look, _clipped(text, size.columns)) for look, text in drawn)
    )
    click.echo(HOME + "".join(f"{text}{END_OF_LINE}\r\n" for text in texts) + REST, nl=False)


def _clipped(text: str, width: int) -> str:
    while width_of(text) > width:
        text = text[:-1]
    return text


def _is_over(interval_s: float) -> bool:
    """Wait for the next refresh. Return True early if the user pressed q."""
    until_s = time.monotonic() + interval_s
    keys = [sys.stdin] if sys.stdin.isatty() else []
    while (left_s := until_s - time.monotonic()) > 0:
        if select.select(keys, [], [], left_s)[0] and os.read(sys.stdin.fileno(), 1) in {b"q", b""}:
            return True
    return False
