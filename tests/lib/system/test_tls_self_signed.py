"""Self-signed key pairs that a server creates for itself."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path

from dqlite_py.lib.system.tls.contexts import TlsFiles, client_context, server_context
from dqlite_py.lib.system.tls.self_signed import ensure_key_pair, now_utc
from harness.tls_servers import echo_line, echo_server

HOSTS = ["127.0.0.1", "localhost", "::1"]


def ensure(folder: Path, hosts: list[str] = HOSTS, days: float = 0.0) -> tuple[str, str]:
    now = now_utc() + timedelta(days=days)
    return ensure_key_pair(str(folder), "client", hosts, validity_years=1, now=now)


def test_a_pair_covers_its_hosts_and_is_self_signed(tmp_path: Path) -> None:
    certificate, key = ensure(tmp_path / "pki")
    server = server_context(TlsFiles(certificate, key), verify_clients=False)
    client = client_context(TlsFiles(ca_bundle=certificate))

    async def main() -> None:
        async with echo_server(server) as port:
            for host in HOSTS:
                await echo_line(port, client, host)

    asyncio.run(main())


def test_only_the_owner_can_read_a_key(tmp_path: Path) -> None:
    folder = tmp_path / "pki"
    for path in ensure(folder):
        assert Path(path).stat().st_mode & 0o777 == 0o600
    assert folder.stat().st_mode & 0o777 == 0o700
    assert sorted(one.name for one in folder.iterdir()) == ["client.crt", "client.key"]


def test_a_pair_is_kept_until_its_last_month(tmp_path: Path) -> None:
    path = Path(ensure(tmp_path)[0])
    first = path.read_bytes()
    ensure(tmp_path, days=330)
    assert path.read_bytes() == first
    ensure(tmp_path, days=336)
    assert path.read_bytes() != first


def test_other_hosts_or_damage_make_a_new_pair(tmp_path: Path) -> None:
    certificate, key = map(Path, ensure(tmp_path))
    first = certificate.read_bytes()
    ensure(tmp_path, [*HOSTS, "db.example"])
    second = certificate.read_bytes()
    assert second != first
    key.write_bytes(b"damaged")
    ensure(tmp_path, [*HOSTS, "db.example"])
    assert certificate.read_bytes() != second
    server_context(TlsFiles(str(certificate), str(key)), verify_clients=False)


def test_a_clock_that_is_not_set_yet_changes_no_pair(tmp_path: Path) -> None:
    unset_days = -(now_utc() - datetime(1970, 1, 1, tzinfo=UTC)).days
    path = Path(ensure(tmp_path)[0])
    first = path.read_bytes()
    ensure(tmp_path, days=unset_days)
    assert path.read_bytes() == first
    # A pair created at that time has expired once the clock is set.
    path.unlink()
    ensure(tmp_path, days=unset_days)
    second = path.read_bytes()
    ensure(tmp_path)
    assert path.read_bytes() != second
