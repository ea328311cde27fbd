"""The checksum by which a client and a server compare their time zones."""

from __future__ import annotations

import pytest

from dqlite_py.lib.system.time_zone import local_zone_checksum
from tests.kit.time_zones import BERLIN, LAGOS, TOKYO, UTC, in_zone


def checksum_of(zone: str) -> int:
    with in_zone(zone):
        return local_zone_checksum()


@pytest.mark.parametrize(
    "zones", [(UTC, "UTC", "Etc/UTC", "GMT0"), (TOKYO, "KST-9"), (BERLIN, "MET-1MEST,M3.5.0,M10.5.0/3")]
)
def test_zones_with_the_same_offsets_agree(zones: tuple[str, ...]) -> None:
    assert len(set(map(checksum_of, zones))) == 1


def test_zones_differ_even_by_the_hour_of_a_transition() -> None:
    zones = (UTC, TOKYO, LAGOS, BERLIN, "CET-1CEST,M3.5.0,M10.5.0/4", "EST5EDT,M3.2.0,M11.1.0", "IST-5:30")
    assert len({0, *map(checksum_of, zones)}) == len(zones) + 1


def test_the_checksum_of_a_zone_is_fixed_because_other_releases_compare_it() -> None:
    assert list(map(checksum_of, (UTC, BERLIN))) == [0x5006E81A, 0xE5A09070]
