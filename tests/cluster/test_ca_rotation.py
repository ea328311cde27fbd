"""`dqlite-py certificate rotate-ca` on real servers."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dqlite_py.cluster import ca_status, enrollment, signing
from dqlite_py.cluster.ca_rotation import ROTATION_STEPS
from dqlite_py.cluster.certificates import CertificateDirectory
from dqlite_py.cluster.enrollment import EnrollmentFailed
from dqlite_py.cluster.tokens import ClusterToken
from harness.etcdctl import FollowedCommand, etcdctl
from harness.mixed_versions import released_server
from harness.pki import Authority
from harness.processes import eventually, run
from harness.provisioned import (
    H2_PREFACE,
    NEW_TOKEN,
    TOKEN,
    Load,
    Machine,
    connect,
    dqlite_py,
    install,
    is_closed,
    is_served,
    machines,
    rotate,
)
from harness.tls_servers import secure_cluster
from tests.kit.requirements import MOUNTS, requires

pytestmark = pytest.mark.process


def tls_flags(folder: Path) -> list[str]:
    return [f"--cacert={folder}/ca.crt", f"--cert={folder}/client.crt", f"--key={folder}/client.key"]


def assert_rotated(cluster: Sequence[Machine], old: Path) -> None:
    """Assert that all machines trust one new CA, and neither keep nor accept the old one."""
    (bundle,) = {machine.files()["ca.crt"] for machine in cluster}
    assert bundle.count(b"BEGIN") == 1
    before = {path.read_bytes() for path in old.iterdir() if path.name != "token"}
    for machine in cluster:
        assert not before & {*machine.files().values()}
        assert ("ca.key" in machine.files()) is not machine.is_witness
        assert "ca-next.key" not in machine.files()
        if not machine.is_witness:
            assert is_served(machine, cluster[0].certs / "client")
            assert not is_served(machine, old / "client")
            assert not is_served(machine, old / "server")


@pytest.mark.core
def test_a_rotation_under_load_revokes_the_old_ca_and_closes_its_connections(tmp_path: Path) -> None:
    with machines(tmp_path, 2, witness=True) as cluster, ExitStack() as stack:
        install(cluster)
        first, second, witness = cluster
        old = shutil.copytree(first.certs, tmp_path / "old")
        idle = stack.enter_context(connect(second.address.client_port, old / "client"))
        idle.sendall(H2_PREFACE)
        assert "on a server first" in witness.certificate("rotate-ca").err
        with Load(cluster) as load:
            for step, following in zip(ROTATION_STEPS, (*ROTATION_STEPS[1:], ""), strict=True):
                second.step(step)
                if following:
                    refusal = second.certificate("rotate-ca", following)
                    assert (refusal.code, f"{step}` on n1, n3" in refusal.err) == (1, True)
                assert is_served(first, old / "client")
                for machine in (first, witness, second):
                    machine.step(step)
                written = len(load.acknowledged)
                eventually(lambda count=written: len(load.acknowledged) > count + 1, "writes")
        assert is_closed(idle)
        assert not load.missing(second)
        # A request can fail while its pair is renamed, or while its peer connection is replaced.
        assert len(load.errors) <= 4, load.errors
        assert_rotated(cluster, old)
        assert etcdctl(second.url, *tls_flags(first.certs), "put", "k", "v")[0] == 0
        assert b"event=certificate.rotate-ca" in witness.server.log()


def test_a_rotation_warns_of_an_offline_read_replica_and_finishes_without_it(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (voter, replica):
        replica.server.command = [*replica.server.command, "--replica"]
        install([voter, replica])
        old = shutil.copytree(voter.certs, tmp_path / "old")
        replica.server.terminate()
        for step in ROTATION_STEPS:
            assert replica.name in voter.step(step).err
        assert_rotated([voter], old)


@pytest.mark.long
def test_a_leaked_token_and_ca_key_do_not_yield_the_new_key(tmp_path: Path) -> None:
    with machines(tmp_path, 2, witness=True) as cluster:
        install(cluster, derived=True)
        first = cluster[0]
        old = shutil.copytree(first.certs, tmp_path / "old")
        status = dqlite_py("status", f"--endpoints={first.url}", *tls_flags(first.certs))
        assert (status.code, "certificate rotate-ca" in status.err) == (0, True)
        for words in (("rotate", f"--new-token={NEW_TOKEN}"), ("forget",)):
            for machine in cluster:
                changed = dqlite_py("token", *words, f"--data-dir={machine.address.data_dir}")
                assert "dqlite-py certificate rotate-ca" in changed.err
                assert first.certificate("rotate-ca").code == 1
                machine.restart()
        rotate(cluster)
        assert_rotated(cluster, old)
        assert "client.key" not in cluster[-1].files()
        cas = CertificateDirectory(str(first.certs)).trusted_cas()
        urls = [url for machine in cluster for url in (machine.url, machine.peer_url)]
        with pytest.raises(EnrollmentFailed, match="token"):
            ca_status.fetch_keys_from_any(urls, ClusterToken.parse(TOKEN), cas)
        assert ca_status.fetch_keys_from_any(urls, ClusterToken.parse(NEW_TOKEN), cas)
        for machine in cluster:
            machine.restart()
        status = dqlite_py("status", f"--endpoints={first.url}", *tls_flags(first.certs))
        assert "rotat" not in status.err


@pytest.mark.long
def test_a_go_client_that_was_restarted_after_the_first_step_keeps_working(tmp_path: Path) -> None:
    """etcdctl loads its TLS files with the library that Kubernetes and k3s use."""
    with machines(tmp_path, 1) as (machine,):
        install([machine])
        assert "No rotation is in progress" in machine.step("finish").out
        machine.step("trust")
        flags = tls_flags(machine.certs)
        with FollowedCommand(machine.url, *flags, "watch", "k", "--rev=1") as watch:
            for step in ROTATION_STEPS:
                machine.step(step)
                assert etcdctl(machine.url, *flags, "put", "k", f"after-{step}")[0] == 0
                watch.until(f"after-{step}")
        assert b"CA is no longer trusted" in machine.server.log()


@pytest.mark.long
def test_enrollment_rejects_a_former_token_that_peers_still_accept(tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (machine,):
        install([machine])
        data_dir = f"--data-dir={machine.address.data_dir}"
        dqlite_py("token", "rotate", f"--new-token={NEW_TOKEN}", data_dir)
        machine.restart()
        assert "token forget" in machine.certificate("rotate-ca").err
        with pytest.raises(EnrollmentFailed, match="token"):
            enrollment.send_request(machine.url, ClusterToken.parse(TOKEN), enrollment.STATUS_REQUEST)


@pytest.mark.long
def test_a_rotation_waits_for_a_member_that_is_down(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as cluster:
        install(cluster)
        old = shutil.copytree(cluster[0].certs, tmp_path / "old")
        cluster[0].server.kill()
        for machine in cluster[1:]:
            assert "n1 is unreachable" in machine.step("trust").err
        assert "member remove n1" in cluster[1].certificate("rotate-ca", "reissue").err
        cluster[0].start()
        rows = json.loads(cluster[1].certificate("status", "-o", "json").out)
        assert [row["next_step"] for row in rows] == ["trust", "reissue", "reissue"]
        rotate(cluster)
        assert_rotated(cluster, old)


@pytest.mark.long
def test_a_member_of_the_previous_release_takes_part_in_a_rotation(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as cluster:
        cluster[1].runs_as(released_server())
        install(cluster, derived=True)
        old = shutil.copytree(cluster[0].certs, tmp_path / "old")
        rotate(cluster)
        assert_rotated(cluster, old)


@pytest.mark.long
def test_machines_that_start_a_rotation_at_once_agree_on_one_ca(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as cluster:
        install(cluster)
        for attempt in range(3):
            old = shutil.copytree(cluster[0].certs, tmp_path / f"old{attempt}")
            for step in ROTATION_STEPS:
                commands = [machine.certificate_command("rotate-ca", step) for machine in cluster]
                running = [subprocess.Popen(command) for command in commands]
                assert [process.wait(120) for process in running] == [0, 0, 0]
            assert_rotated(cluster, old)


@pytest.mark.long
def test_a_new_ca_that_is_withdrawn_before_its_key_is_fetched_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with machines(tmp_path, 2) as cluster:
        install(cluster)
        old = shutil.copytree(cluster[0].certs, tmp_path / "old")
        other, created = CertificateDirectory(str(cluster[1].certs)), signing.random_ca()
        other.add_ca(created.certificate, created.key)
        fetch = ca_status.fetch_keys_from_any

        def withdraw_and_fetch(*arguments: Any) -> Any:
            monkeypatch.undo()
            other.drop_new_ca()
            return fetch(*arguments)

        monkeypatch.setattr(ca_status, "fetch_keys_from_any", withdraw_and_fetch)
        rotate(cluster)
        assert ca_status.fetch_keys_from_any is fetch
        assert_rotated(cluster, old)


@pytest.mark.long
def test_different_new_cas_block_the_next_step_until_one_is_withdrawn(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as cluster:
        install(cluster)
        old = shutil.copytree(cluster[0].certs, tmp_path / "old")
        for machine in cluster:
            created = signing.random_ca()
            CertificateDirectory(str(machine.certs)).add_ca(created.certificate, created.key)
        assert "trust` on n2" in cluster[0].certificate("rotate-ca", "reissue").err
        rotate(cluster)
        assert_rotated(cluster, old)


@pytest.mark.long
@pytest.mark.parametrize("steps_before", [1, 2])
def test_a_server_joins_in_the_middle_of_a_rotation(tmp_path: Path, steps_before: int) -> None:
    with machines(tmp_path, 2) as (first, second):
        install([first])
        old = shutil.copytree(first.certs, tmp_path / "old")
        for step in ROTATION_STEPS[:steps_before]:
            first.step(step)
        assert second.provision(f"--server={first.url}") is None
        second.start()
        for step in ROTATION_STEPS[steps_before:]:
            first.step(step)
            second.step(step)
        assert_rotated([first, second], old)


class Killed(BaseException):
    """Ends a command without its error handling, as a signal does."""


@contextmanager
def failing_call(name: str, number: int, error: BaseException) -> Iterator[None]:
    """Make the call of ``os.<name>`` with index ``number`` raise ``error``."""
    real: Callable[..., Any] = getattr(os, name)
    calls = iter(range(1 << 30))

    def wrapper(*arguments: Any, **options: Any) -> Any:
        if next(calls) == number:
            raise error
        return real(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        patch.setattr(os, name, wrapper)
        yield


def assert_members_trust_each_other(cluster: Sequence[Machine]) -> None:
    directories = [CertificateDirectory(str(machine.certs)) for machine in cluster]
    for presenter in directories:
        for name in ("server", "peer"):
            for verifier in directories:
                assert any(presenter.is_issued_by(name, ca) for ca in verifier.trusted_cas())


def run_random_steps(cluster: Sequence[Machine], random: Random, restart_share: float) -> None:
    """Run steps in any order with faults, until one rotation is complete everywhere."""
    first_ca = cluster[0].files()["ca.crt"].strip()
    for _ in range(600):
        unfinished = [machine for machine in cluster if first_ca in machine.files()["ca.crt"]]
        if not unfinished:
            return
        machine, step = random.choice(unfinished), random.choice(ROTATION_STEPS)
        call, error = random.choice(
            [
                ("rename", Killed()),
                ("fsync", Killed()),
                ("unlink", Killed()),
                ("fsync", OSError(errno.ENOSPC, "No space left on device")),
            ]
        )
        with failing_call(call, random.randrange(6), error):
            machine.certificate("rotate-ca", step)
        assert_members_trust_each_other(cluster)
        # After the last machine has finished, a further `trust` would begin the next rotation.
        if random.random() < restart_share and any(first_ca in each.files()["ca.crt"] for each in cluster):
            victim = random.choice(cluster)
            victim.server.kill()
            machine.certificate("rotate-ca", random.choice(ROTATION_STEPS))
            assert_members_trust_each_other(cluster)
            victim.start()
    raise AssertionError("the rotation did not complete")


def check_random_rotation(folder: Path, seed: int, servers: int, restart_share: float) -> None:
    print(f"seed {seed}")
    random = Random(seed)
    with machines(folder, servers, witness=servers == 2 and restart_share > 0) as cluster:
        install(cluster, derived=random.random() < 0.5)
        old = shutil.copytree(cluster[0].certs, folder / "old")
        with Load(cluster) as load:
            run_random_steps(cluster, random, restart_share)
            for machine in cluster:
                machine.step("finish")
            written = len(load.acknowledged)
            eventually(lambda: len(load.acknowledged) > written + servers, "writes", 60)
        assert not load.missing(cluster[0])
        assert_rotated(cluster, old)


@pytest.mark.long
def test_a_server_starts_after_a_crash_between_renaming_key_and_certificate(tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (machine,):
        assert machine.provision() is None
        (machine.certs / "peer.crt").write_bytes(machine.files()["client.crt"])
        with failing_call("rename", 1, Killed()):
            machine.provision()
        assert "peer.crt.tmp" in machine.files()
        machine.start()
        rotate([machine])
        assert "peer.crt.tmp" not in machine.files()


def test_steps_in_any_order_and_with_interruptions_complete_a_rotation(tmp_path: Path) -> None:
    check_random_rotation(tmp_path, 2, servers=2, restart_share=0)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_a_rotation_survives_killed_members_and_interruptions(tmp_path: Path, seed: int) -> None:
    check_random_rotation(tmp_path, seed, servers=2 + seed % 2, restart_share=0.15)


@pytest.mark.long
def test_a_full_disk_changes_no_file_in_any_step(tmp_path: Path) -> None:
    requires(MOUNTS)
    script = """
        mount -t tmpfs -o size=128k none "$2" && cp -a "$1/." "$2" || exit 9
        dd if=/dev/zero of="$2/filler" bs=4k count=64 2>/dev/null
        original=$1 copy=$2; shift 2
        "$@" "--cert-dir=$copy" && exit 8
        diff -r -x filler "$original" "$copy"
    """
    with machines(tmp_path, 1) as (machine,):
        install([machine])
        (tmp_path / "small").mkdir()
        for step in ROTATION_STEPS:
            shell = ["sh", "-c", script, "sh", str(machine.certs), str(tmp_path / "small")]
            done = run(["unshare", "--mount", *shell, *machine.certificate_command("rotate-ca", step)])
            assert (done.returncode, done.stdout) == (0, "")
            assert "No space left on device" in done.stderr
            machine.step(step)


def test_a_ca_of_the_operator_is_not_rotated(tmp_path: Path) -> None:
    Authority(tmp_path)
    refusal = dqlite_py("certificate", "rotate-ca", f"--cert-dir={tmp_path}")
    assert (refusal.code, "Rotating your own CA" in refusal.err) == (1, True)


@pytest.mark.long
def test_an_operator_rotates_their_own_ca_by_replacing_files(tmp_path: Path) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    with secure_cluster(old, tmp_path / "cluster", 2) as cluster:
        cluster.start()
        port, old_pem = cluster.members[1].address.client_port, old.path.read_bytes()
        pairs = [ca.issue(f"app-{number}") for number, ca in enumerate((old, new))]
        old.path.write_bytes(old_pem + new.path.read_bytes())
        for member in cluster.members:
            flags = dict(word.partition("=")[::2] for word in member.command)
            renewed = new.issue(f"{member.name}-new")
            shutil.copy(renewed.key, flags["--key-file"])
            shutil.copy(renewed.certificate, flags["--cert-file"])
        with (
            connect(port, pairs[0].key.with_suffix("")) as of_old,
            connect(port, pairs[1].key.with_suffix("")) as of_new,
        ):
            for connection in (of_old, of_new):
                connection.sendall(H2_PREFACE + bytes((0, 0, 0, 4, 1, 0, 0, 0, 0)))
                assert connection.recv(1)
            old.path.write_bytes(new.path.read_bytes())
            assert is_closed(of_old)
            assert not is_closed(of_new, 1)
        flags_of_new = [f"--cacert={new.path}", f"--cert={pairs[1].certificate}"]
        words = [*flags_of_new, f"--key={pairs[1].key}", "put", "k", "v"]
        eventually(lambda: etcdctl(f"https://127.0.0.1:{port}", *words)[0] == 0, "a write")


@pytest.mark.long
def test_auto_tls_replaces_a_deleted_certificate(tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (machine,):
        own = ("cert-file", "key-file", "trusted-ca-file", "client-cert-auth")
        kept = [word for word in machine.server.command if not any(name in word for name in own)]
        machine.server.command = [*kept, "--auto-tls", "--peer-auto-tls"]
        machine.start()
        path = machine.address.data_dir / "pki/auto-client.crt"
        before = path.read_bytes()
        path.unlink()
        eventually(path.exists, "a new certificate", 30)
        served = run(["openssl", "s_client", "-connect", machine.address.client], input="").stdout
        assert path.read_bytes() != before
        assert path.read_text() in served
