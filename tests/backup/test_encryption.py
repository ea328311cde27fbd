"""Encrypted snapshots: keys as people save them, the ``age`` tool, and damaged files."""

from __future__ import annotations

import io
import json
import os
import random
import subprocess
import tracemalloc
import zipfile
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotRefused, SnapshotSummary
from dqlite_py.backup.storage import encryption
from dqlite_py.backup.storage.encryption import NO_IDENTITIES, NO_RECIPIENTS, KeyRequired
from tests.backup.destination_model import Crash, new_key
from tests.backup.snapshots import ORIGIN, keyspace, table
from tests.kit.requirements import require_program

KEY = pyrage.x25519.Identity.generate()
PRIVATE, PUBLIC = str(KEY), str(KEY.to_public())
RECIPIENTS, IDENTITIES = encryption.parse_recipients(PUBLIC), encryption.AgeIdentities([KEY])
BRANCHED = replace(ORIGIN, stale=True, trigger="base", parent_cluster_id=2**64 - 1, branch_index=9)


@pytest.fixture
def encrypted(tmp_path: Path) -> Path:
    sources = [keyspace(tmp_path / "etcd"), table(tmp_path / "app", 200, "payroll")]
    path = tmp_path / "backup" / "a.zip.age"
    path.parent.mkdir()
    manifest = snapshot_file.write_snapshot(str(path), BRANCHED, sources, recipients=RECIPIENTS)
    assert [database.name for database in manifest.databases] == ["etcd", "payroll"]
    return path


def tool(*command: object, stdin: bytes = b"") -> bytes:
    name = str(command[0])
    require_program(name, "openssh-client" if name.startswith("ssh") else "age")
    words = [str(word) for word in command]
    return subprocess.run(words, input=stdin, capture_output=True, check=True).stdout


def test_a_server_manages_a_snapshot_that_it_cannot_read(encrypted: Path) -> None:
    assert snapshot_file.read_summary(str(encrypted)) == SnapshotSummary(BRANCHED, 5, (), is_encrypted=True)
    snapshot_file.verify_stored_snapshot(str(encrypted))
    for identities in (NO_IDENTITIES, new_key()[1]):
        with pytest.raises(KeyRequired, match="--identity"):
            SnapshotFileReader(str(encrypted), identities)
    for file in encrypted.parent.iterdir():
        assert not any(word in file.read_bytes() for word in (b"payroll", b".sqlite"))
    snapshot_file.delete_snapshot(str(encrypted))
    assert list(encrypted.parent.iterdir()) == []


def test_the_key_alone_opens_a_renamed_snapshot(encrypted: Path, tmp_path: Path) -> None:
    moved, scratch = str(encrypted.rename(tmp_path / "renamed.zip")), tmp_path / "scratch"
    scratch.mkdir()
    with pytest.raises(KeyRequired, match=r"sidecar .* is missing"):
        snapshot_file.read_summary(moved)
    with SnapshotFileReader(moved, IDENTITIES, scratch_dir=str(scratch)) as opened:
        assert list(scratch.iterdir()) == []  # so a kill leaves no plaintext
        assert (opened.is_encrypted, opened.size_bytes) == (True, os.path.getsize(moved))
        opened.extract(opened.manifest.databases[1], f"{tmp_path}/out", durable=False)
    assert (tmp_path / "out").read_bytes() == (tmp_path / "app").read_bytes()


def test_the_age_tool_and_this_program_read_each_other(encrypted: Path, tmp_path: Path) -> None:
    (tmp_path / "key").write_text(PRIVATE)
    plaintext = tool("age", "-d", "-i", tmp_path / "key", encrypted)
    with zipfile.ZipFile(io.BytesIO(plaintext)) as opened:
        assert opened.read("sql/payroll.sqlite") == (tmp_path / "app").read_bytes()
    tool("age-keygen", "-o", tmp_path / "theirs")
    identities = encryption.load_identities([f"{tmp_path}/key", f"{tmp_path}/theirs"])
    for armor in ([], ["--armor"]):
        encrypted.write_bytes(tool("age", "-e", "-i", tmp_path / "theirs", *armor, stdin=plaintext))
        with SnapshotFileReader(str(encrypted), identities) as snapshot:
            snapshot.verify()
            assert snapshot.manifest.origin == BRANCHED


def test_each_of_several_recipients_decrypts_including_an_ssh_key(tmp_path: Path) -> None:
    tool("ssh-keygen", "-t", "ed25519", "-N", "", "-C", "an operator", "-f", tmp_path / "ssh")
    recipients = encryption.parse_recipients(f" {PUBLIC} , {tmp_path}/ssh.pub,{PUBLIC}")
    assert len(recipients) == 2
    data = encryption.encrypt_bytes(b"secret", recipients)
    assert tool("age", "-d", "-i", tmp_path / "ssh", stdin=data) == b"secret"
    for identities in (IDENTITIES, encryption.load_identities([f"{tmp_path}/ssh"])):
        assert encryption.decrypt_bytes(data, identities, "the file") == b"secret"
    with pytest.raises(SnapshotRefused, match="private key"):
        encryption.parse_recipients(f"{tmp_path}/ssh")
    tool("ssh-keygen", "-p", "-P", "", "-N", "passphrase", "-a", "1", "-f", tmp_path / "ssh")
    with pytest.raises(SnapshotRefused, match="passphrase"):
        encryption.load_identities([f"{tmp_path}/ssh"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
def test_key_files_read_the_same_from_any_editor(tmp_path: Path, encoding: str) -> None:
    file, data = tmp_path / "age1-keys.txt", encryption.encrypt_bytes(b"secret", RECIPIENTS)
    for layout in ("{}", "{}\n", "# für später\r\n\r\n  {}  \r\n", "#\r{}\r", "\t{} # laptop"):
        file.write_bytes(layout.format(PUBLIC).encode(encoding))
        assert encryption.parse_recipients(str(file)) == RECIPIENTS
        file.write_bytes(layout.format(PRIVATE).encode(encoding))
        identities = encryption.load_identities([str(file)])
        assert encryption.decrypt_bytes(data, identities, "the file") == b"secret"


def test_a_key_file_in_utf_16_without_a_byte_order_mark_is_refused(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(PRIVATE.encode("utf-16-le"))
    with pytest.raises(SnapshotRefused, match="UTF-8"):
        encryption.load_identities([str(tmp_path / "key")])


def test_a_wrong_key_is_refused_without_being_shown(tmp_path: Path) -> None:
    def file(text: str) -> str:
        path = tmp_path / str(len(os.listdir(tmp_path)))
        path.write_text(text)
        return str(path)

    wrong_recipients = [PRIVATE, PRIVATE.lower(), f"{PUBLIC},{PRIVATE}", file(PRIVATE)]
    wrong_recipients += [" ", ",", file(""), file("# none"), file(PRIVATE[5:]), str(tmp_path)]
    wrong_identities = [PRIVATE, file(PRIVATE[:-1]), file(PUBLIC), file(""), "/dev/zero"]
    for parse, texts in (
        (encryption.parse_recipients, wrong_recipients),
        (lambda path: encryption.load_identities([path]), wrong_identities),
    ):
        for text in texts:
            with pytest.raises(SnapshotRefused) as refused:
                parse(text)
            assert PRIVATE[20:60] not in refused.value.reason.upper()
    assert PRIVATE not in repr(IDENTITIES)
    assert encryption.parse_recipients("") == NO_RECIPIENTS


@pytest.mark.parametrize("error", [OSError(28, "No space left on device"), Crash()])
@pytest.mark.parametrize("size_bytes", [1, 200_000])
def test_a_failed_write_is_not_swallowed(error: BaseException, size_bytes: int) -> None:
    def fail(_: bytes) -> None:
        raise error

    data = bytes(size_bytes)
    with pytest.raises(type(error)):
        encryption.encrypt([data], fail, RECIPIENTS)
    with pytest.raises(type(error)):
        encryption.decrypt([encryption.encrypt_bytes(data, RECIPIENTS)], fail, IDENTITIES, "file")


def damaged(data: bytes, generator: random.Random) -> bytes:
    position = generator.randrange(len(data))
    flipped = bytes([data[position] ^ 1 << generator.randrange(8)])
    changed = data[:position] + flipped + data[position + 1 :]
    return generator.choice([changed, changed, data[:position], data + b"x"])


SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 60))]


@pytest.mark.parametrize("seed", SEEDS)
def test_damage_is_found_with_and_without_the_key(encrypted: Path, seed: int) -> None:
    generator, path, intact = random.Random(seed), str(encrypted), encrypted.read_bytes()
    for _ in range(100):
        encrypted.write_bytes(damaged(intact, generator))
        with pytest.raises(SnapshotRefused):
            snapshot_file.verify_stored_snapshot(path)
        with pytest.raises(SnapshotRefused):
            SnapshotFileReader(path, IDENTITIES)
    encrypted.write_bytes(intact)
    sidecar = Path(f"{path}.json")
    text = sidecar.read_bytes()
    for _ in range(100):
        sidecar.write_bytes(damaged(text, generator))
        try:
            assert snapshot_file.read_summary(path).origin == BRANCHED  # the damage was to white space
        except KeyRequired:
            continue


@pytest.mark.parametrize("seed", SEEDS)
def test_a_stream_that_was_accepted_can_be_restored(tmp_path: Path, seed: int) -> None:
    """``zipfile`` is the reference for the verification of a stream, which is never read back."""
    generator, path = random.Random(seed), f"{tmp_path}/a.zip.age"
    sources = [keyspace(tmp_path / "etcd"), table(tmp_path / "app", 20, "ü")]
    intact, refusals = b"".join(snapshot_file.snapshot_chunks(ORIGIN, sources)), 0
    for attempt in range(200):
        data = damaged(intact, generator) if attempt % 20 else intact
        size = generator.choice([1, 7, 500, len(intact)])
        chunks = [data[start : start + size] for start in range(0, len(data), size)]
        try:
            manifest = snapshot_file.store_snapshot_stream(path, chunks, recipients=RECIPIENTS)
        except SnapshotRefused:
            assert data != intact
            refusals += 1
            continue
        with SnapshotFileReader(path, IDENTITIES) as opened:
            opened.verify()
            assert opened.manifest == manifest
            assert manifest.origin == ORIGIN
    assert refusals > 100


def test_a_snapshot_with_zip64_members_is_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zipfile, "ZIP64_LIMIT", 100)  # instead of 2 GiB
    path = f"{tmp_path}/a.zip.age"
    manifest = snapshot_file.write_snapshot(path, ORIGIN, [keyspace(tmp_path / "etcd")], recipients=RECIPIENTS)
    with SnapshotFileReader(path, IDENTITIES) as opened:
        opened.verify()
        assert opened.manifest == manifest


def test_a_sidecar_of_a_newer_format_is_not_trusted(encrypted: Path) -> None:
    sidecar = Path(f"{encrypted}.json")
    sidecar.write_text(json.dumps(json.loads(sidecar.read_text()) | {"format": 2}))
    with pytest.raises(KeyRequired, match="format 2"):
        snapshot_file.read_summary(str(encrypted))


def test_streams_use_bounded_memory(tmp_path: Path) -> None:
    chunk, sizes = os.urandom(1 << 20), []
    tracemalloc.start()
    try:
        with (tmp_path / "large").open("w+b") as file:
            encryption.encrypt([chunk] * 16, file.write, RECIPIENTS)
            file.seek(0)
            chunks = iter(lambda: file.read(1 << 20), b"")
            encryption.decrypt(chunks, lambda data: sizes.append(len(data)), IDENTITIES, "file")
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()
    assert sum(sizes) == 16 << 20
