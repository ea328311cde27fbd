"""Times as users type them, compared with ``zoneinfo`` in zones with unusual rules."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta, timezone
from random import Random
from zoneinfo import ZoneInfo

import pytest

from dqlite_py.backup.restore.time_input import describe_moment, parse_time

# Each zone has a day on which its clocks go forward, and one on which they go back.
CHANGES = {
    "Europe/Berlin": ("2026-03-29", "2026-10-25"),
    "America/Santiago": ("2026-09-06", "2026-04-05"),  # at midnight
    "Australia/Lord_Howe": ("2026-10-04", "2026-04-05"),  # by half an hour
}
SUFFIXES = {"": None, " UTC": UTC, "z": UTC, " +05:30": timezone(timedelta(hours=5.5))}
SUFFIXES["-0800"] = timezone(timedelta(hours=-8))


@pytest.fixture(params=CHANGES)
def zone(request, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield ZoneInfo(request.param)
    time.tzset()


def result(text, now_s):
    try:
        return parse_time(text, now_s)
    except ValueError:
        return None


@pytest.mark.parametrize("seed", range(3))
def test_a_typed_time_means_the_moment_at_which_a_clock_showed_it(zone, seed):
    rng = Random(seed)
    for _ in range(1000):
        now_s = datetime.fromisoformat(rng.choice(CHANGES[zone.key])).timestamp() + rng.randrange(-86400, 2 * 86400)
        suffix = rng.choice(list(SUFFIXES))
        meant = SUFFIXES[suffix] or zone
        moment_s = (now_s - rng.randrange(rng.choice((12 * 3600 - 60, 48 * 3600)))) // 60 * 60
        moment, now = datetime.fromtimestamp(moment_s, meant), datetime.fromtimestamp(now_s, meant)
        is_repeated = moment.replace(fold=0).timestamp() != moment.replace(fold=1).timestamp()
        days_ago = (now.date() - moment.date()).days
        days = [f"{moment:%F} ", f"{moment:%F}T", *["today ", "Yesterday "][days_ago : days_ago + 1]]
        for day in days + [""] * (days_ago == 0 or now_s - moment_s <= 12 * 3600):
            text = f"{day}{rng.choice((moment.hour, f'{moment:%H}'))}:{moment:%M}{rng.choice(('', ':00'))}{suffix}"
            assert result(text, now_s) == (None if is_repeated else moment_s), (text, now)
        local = datetime.fromtimestamp(moment_s, zone)
        assert describe_moment(moment_s) == f"{local:%F %T %Z} ({local.astimezone(UTC):%FT%TZ})"


@pytest.mark.parametrize("seed", range(3))
def test_an_iso_time_keeps_its_meaning_and_other_text_is_only_refused(zone, seed):
    rng = Random(seed)
    parts = ("2026-06-01", "20260601", "2026-W23-1", "T", " ", "14", "14:02", "1402", ":30", ".25", "Z", "+02", "-0130")
    for _ in range(3000):
        text = "".join(rng.choices((*parts, "UTC", "yesterday", "25:61", "0001-01-01", "\0"), k=rng.randint(0, 5)))
        found = result(text, 1.8e9)
        if not text.strip().startswith("0001"):  # it may precede the first year in UTC
            try:
                expected = datetime.fromisoformat(text.strip()).replace(fold=0).timestamp()
            except ValueError:
                continue
            assert found == expected, text


@pytest.mark.parametrize("zone", ["Europe/Berlin"], indirect=True)
@pytest.mark.parametrize(
    ("text", "now", "named"),
    [
        ("14:02", "2026-06-01 13:30", "yesterday 14:02"),
        ("02:30", "2026-03-29 09:00", "offset"),
        ("yesterday 02:30", "2026-10-26 09:00", "offset"),
        ("24:30", "2026-06-01 13:30", "24:30"),
        ("UTC", "2026-06-01 13:30", "14:02"),
    ],
)
def test_a_future_skipped_or_repeated_time_of_day_is_refused(zone, text, now, named):
    with pytest.raises(ValueError, match=named):
        parse_time(text, datetime.fromisoformat(now).replace(tzinfo=zone).timestamp())
