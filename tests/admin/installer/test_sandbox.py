"""Each path that install.sh accepts works in the unit's sandbox, which real systemd enforces."""

from __future__ import annotations

import json
import os
import shlex
from random import Random

import pytest

from dqlite_py.admin.installer.service_unit import parse_environment
from harness.processes import eventually
from harness.systemd.machine import INSTALL, UNITS, SystemdMachine
from tests.admin.installer.sandbox_paths import BACKUPS, HOME, LONE, ODD, ROOT_HOME, SETTINGS, wait_for_backup
from tests.admin.installer.services import DATA, insert, rows

pytestmark = pytest.mark.process

PLACES = (f"{HOME}/pi", "/root", "/tmp", "/var/tmp", "/mnt", "/srv", "/etc", "/var/log", "/run")


def can_write(machine: SystemdMachine, directory: str) -> bool:
    """Return whether the running server could write a file that is visible outside its sandbox."""
    name = shlex.quote(f"{directory}/probe-{os.urandom(4).hex()}")
    inside = 'nsenter --mount --target "$(systemctl show -p MainPID --value dqlite-py)"'
    user = "setpriv --reuid dqlite-py --regid dqlite-py --clear-groups"
    return machine.run(f"{inside} {user} touch {name} && rm {name}").returncode == 0


def test_the_sandbox_opens_only_what_the_settings_need(machine: SystemdMachine) -> None:
    backups, logs = f"{HOME}/pi/{ODD}", f"/var/log/{ODD}"
    machine.check_output(f"mkdir -m 777 {HOME}/pi /srv/open /var/lib/dqlite-py '/mnt/ssd %n'")
    machine.check_output("chmod 755 /mnt/ssd* && ln -s /mnt/ssd* /var/lib/dqlite-py/data")
    listen = "--listen-client-urls https://0.0.0.0:2379,unix:///run/dqlite-py/socket"
    machine.install_successfully(f"{LONE} {listen} --log-outputs {shlex.quote(logs)}/log,stderr")
    assert (machine.path / "mnt/ssd %n/identity.json").exists()
    assert "ready to serve" in (machine.path / logs[1:] / "log").read_text()
    assert not any(can_write(machine, place) for place in ("/srv/open", f"{HOME}/pi", "/tmp"))
    machine.install_successfully(f"{LONE} {listen} {BACKUPS} --snapshot-dir {shlex.quote(backups)}")
    assert can_write(machine, backups)


@pytest.mark.long
@pytest.mark.parametrize("place", PLACES)
def test_every_kind_of_path_works_in_every_place_and_after_a_reboot(machine: SystemdMachine, place: str) -> None:
    base = f"{place}/{ODD}"
    machine.check_output(f"chmod 755 /root && mkdir -p {shlex.quote(base)} /var/lib/dqlite-py")
    here = f"cd {shlex.quote(base)} &&"
    machine.check_output(f'{here} mkdir data && ln -s "$PWD/data" /var/lib/dqlite-py/data')
    machine.check_output(f"{here} openssl rand -hex 20 >token && chmod 600 token")
    machine.check_output(
        f"{here} openssl req -x509 -newkey ed25519 -nodes -subj /CN=n1 -keyout key -out crt && chmod 644 key"
    )
    machine.link_program()
    own = "--token-file token --peer-cert-file crt --peer-key-file key --peer-trusted-ca-file crt"
    outputs = '--snapshot-dir backups --snapshot-mirror mirror --log-outputs "$PWD/logs/log"'
    machine.check_output(f"{here} {INSTALL} {LONE} {BACKUPS} {own} {outputs}")
    for name in ("backups", "mirror"):
        assert can_write(machine, f"{base}/{name}")
    wait_for_backup(machine, f"{base}/backups")
    if place != "/run":
        machine.reboot()
        machine.wait_until_ready()
        machine.install_successfully("")


@pytest.mark.long
def test_the_default_backup_directory_beside_linked_data_works(machine: SystemdMachine) -> None:
    machine.check_output("mkdir -p /mnt/ssd/data /var/lib/dqlite-py")
    machine.check_output("ln -s /mnt/ssd/data /var/lib/dqlite-py/data")
    machine.install_successfully(f"{LONE} {BACKUPS}")
    wait_for_backup(machine, "/mnt/ssd/data-snapshots")


@pytest.mark.long
@pytest.mark.parametrize(
    "preparation",
    [
        "mkdir -p /var/lib/dqlite-py/data && mount -t tmpfs -o mode=755 x /var/lib/dqlite-py/data",
        "mkdir -p /var/lib/dqlite-py && mount -t tmpfs -o mode=755 x /var/lib/dqlite-py",
        "mkdir /mnt/ssd && ln -s /mnt/ssd /var/lib/dqlite-py",
        f"mkdir -p {HOME}/pi/ssd && ln -s {HOME}/pi/ssd /var/lib/dqlite-py",
    ],
)
def test_the_data_can_be_on_another_disk(machine: SystemdMachine, preparation: str) -> None:
    machine.check_output(preparation)
    machine.install_successfully(f"{LONE} {BACKUPS}")
    wait_for_backup(machine, "/var/lib/dqlite-py/data-snapshots/")


@pytest.mark.long
def test_volatile_directories_and_a_low_port_work_after_a_reboot(machine: SystemdMachine) -> None:
    listen = "--listen-client-urls https://0.0.0.0:443,unix:///run/dqlite-py/socket"
    machine.install_successfully(f"{LONE} {listen} --log-outputs /var/log/dqlite-py/log")
    machine.check_output("rm -r /var/log/dqlite-py")  # as where /var/log is in memory
    machine.reboot()
    machine.wait_until_ready()


@pytest.mark.long
def test_a_backup_disk_may_be_missing_at_boot_appear_and_be_swapped(machine: SystemdMachine) -> None:
    mount = "mount -t tmpfs -o mode=755 disk /mnt/nas"
    mount_used = f"{mount} && install -d -o dqlite-py /mnt/nas/k3s"
    machine.check_output(f"mkdir /mnt/nas && {mount}")
    machine.install_successfully(f"{LONE} {BACKUPS} --snapshot-dir /mnt/nas/k3s")
    machine.reboot()
    machine.wait_until_ready()
    assert "/mnt/nas/k3s is not available" in machine.install_successfully("")
    assert not [*(machine.path / "mnt/nas").iterdir()]  # nothing goes to the wrong disk
    machine.check_output(mount_used)
    wait_for_backup(machine, "/mnt/nas/k3s")
    machine.check_output("systemctl restart dqlite-py")
    machine.check_output(f"umount --lazy /mnt/nas && {mount_used}")
    assert can_write(machine, "/mnt/nas/k3s")


@pytest.mark.long
def test_a_lost_mount_is_reported_until_the_operator_accepts_it(machine: SystemdMachine) -> None:
    places = ("/var/lib/dqlite-py/data-snapshots", "/mnt/nas")

    def is_reported() -> bool:
        done = machine.run("dqlite-py status -o json")
        return done.returncode == 1 and all(
            f"{DATA}/snapshot-{name}.mount" in done.stdout for name in ("dir", "mirror")
        )

    for place in places:
        machine.check_output(f"mkdir -p -m 777 {place} && mount -t tmpfs disk {place}")
    machine.install_successfully(f"{LONE} {BACKUPS} --snapshot-mirror /mnt/nas/k3s")
    for place in places:
        wait_for_backup(machine, place)
    machine.check_output(f"umount --lazy {' '.join(places)}")
    eventually(is_reported, "status names both records")
    machine.check_output(f"find {' '.join(places)} -mindepth 1 -delete")  # a write may have been in progress
    machine.reboot()
    machine.wait_until_ready()
    insert(machine, 1)
    eventually(is_reported, "status names both records after a reboot")
    assert rows(machine) == [1]
    assert "snapshot-mirror.mount" in machine.logs()
    metrics = machine.check_output("curl -sS http://localhost:2381/metrics").splitlines()
    assert sum(float(line.split()[-1]) for line in metrics if line.startswith("dqlite_backup_failing")) == 4
    assert not machine.check_output(f"find {' '.join(places)} -mindepth 1")
    machine.check_output(f"rm {DATA}/snapshot-*.mount")
    for place in places:
        wait_for_backup(machine, place)
    eventually(lambda: machine.run("dqlite-py status").returncode == 0, "status reports no problem", 120.0)


@pytest.mark.long
def test_nothing_is_created_below_a_mount_point_without_its_disk(machine: SystemdMachine) -> None:
    machine.check_output("mkdir /mnt/nas && echo 'nas:/x /mnt/nas nfs nofail 0 0' >/etc/fstab")
    assert "is not available" in machine.install_successfully(f"{LONE} {BACKUPS} --snapshot-dir /mnt/nas/k3s")
    assert not [*(machine.path / "mnt/nas").iterdir()]


@pytest.mark.long
def test_a_path_that_the_user_cannot_use_is_refused_before_the_service_changes(machine: SystemdMachine) -> None:
    machine.install_successfully(LONE)
    machine.check_output(f"mkdir -m 700 {HOME}/pi && touch {ROOT_HOME}/key /srv/key && chmod 600 /srv/key")
    saved = "cat /etc/dqlite-py/flags; systemctl cat dqlite-py; systemctl show -p MainPID dqlite-py"
    before = machine.check_output(saved)
    for words, text in {
        f"{BACKUPS} --snapshot-dir {HOME}/pi/backups": f"setfacl -m u:dqlite-py:x '{HOME}/pi'",
        f"{BACKUPS} --snapshot-mirror {ROOT_HOME}/backups": f"setfacl -m u:dqlite-py:x '{ROOT_HOME}'",
        f"{BACKUPS} --snapshot-dir /mnt": "cannot write to /mnt;",
        "--log-outputs /var/log/dqlite.log": "cannot write to /var/log;",
        "--listen-client-urls https://0.0.0.0:2379,unix:///run/x": "cannot write to /run;",
        f"--key-file {ROOT_HOME}/key": f"setfacl -m u:dqlite-py:x '{ROOT_HOME}'",
        "--peer-key-file /srv/key": "cannot read /srv/key;",
        "--client-crl-file /srv/none": "/srv/none does not exist",
    }.items():
        refused = machine.install(f"{LONE} {words}")
        assert (refused.returncode, text in refused.stderr) == (1, True), (words, refused)
    assert machine.check_output(saved) == before
    assert not [*(machine.path / HOME[1:] / "pi").iterdir()]


@pytest.mark.long
@pytest.mark.parametrize("place", ["/etc", f"{HOME}/pi", "/tmp"])
def test_a_settings_file_configures_the_service(machine: SystemdMachine, place: str) -> None:
    file = machine.path / place[1:] / "my 100%.yaml"
    file.parent.mkdir(exist_ok=True)
    file.write_text(SETTINGS)
    words = f"--config-file '{place}/{file.name}' --address 127.0.0.1"
    refused = machine.install(f"{words} --server https://10.0.0.2:2379 --token {'x' * 32}")
    assert (refused.returncode, "--server" in refused.stderr) == (1, True), refused
    machine.install_successfully(words)
    wait_for_backup(machine, f"/mnt/{ODD}")
    assert "edge" in machine.check_output("dqlite-py member list")
    file.write_text(SETTINGS.replace("/mnt/", "/tmp/"))
    machine.install_successfully("")
    wait_for_backup(machine, f"/tmp/{ODD}")


@pytest.mark.long
def test_a_settings_file_without_a_data_directory_uses_the_state_directory(machine: SystemdMachine) -> None:
    (machine.path / "etc/edge.toml").write_text('name = "edge"\n')
    assert "has no effect" in machine.install_successfully("--cluster-init --config-file /etc/edge.toml")
    assert (machine.path / "var/lib/dqlite-py/edge.dqlite/identity.json").exists()


@pytest.mark.long
def test_the_environment_file_has_credentials_and_settings(machine: SystemdMachine) -> None:
    machine.link_program()
    secret = "s/+= \"'$`\\x"
    machine.check_output("mkdir /etc/dqlite-py")
    machine.check_output(f"echo 'DQLITE_PY_SNAPSHOT_DIR=\"{HOME}/b\"' >/etc/dqlite-py/environment")
    variables = "AWS_ENDPOINT_URL=http://127.0.0.1:9 AWS_ACCESS_KEY_ID=id"
    variables += f" AWS_SECRET_ACCESS_KEY={shlex.quote(secret)}"
    machine.check_output(f"{variables} {INSTALL} {LONE} {BACKUPS} --snapshot-mirror s3://backups/edge")
    changed = machine.check_output("dqlite-py service set --snapshot-retention 7 2>&1")
    assert "http://127.0.0.1:9/" in changed  # a later change probes the bucket with them
    seen = machine.check_output("cat /proc/$(systemctl show -p MainPID --value dqlite-py)/environ")
    assert f"AWS_SECRET_ACCESS_KEY={secret}" in seen.split("\0")
    assert machine.check_output("stat -c '%a %U' /etc/dqlite-py/environment") == "600 root\n"
    assert can_write(machine, f"{HOME}/b")


def random_value(random: Random) -> str:
    """Return the right side of an assignment in an environment file."""

    def text(parts: list[str]) -> str:
        return "".join(random.choices([*parts, *"ab =#;$%`"], k=random.randrange(6)))

    double = text(["'", '\\"', "\\\\", "\\n", "\\$", "\\\n", "\n"])
    single = text(['"', "\\", "\n"])
    plain = text(["'", '"', "\\\\", "\\a", "\\\n"])
    value = random.choice([f'"{double}"', f"'{single}'", f"x{plain}x", f"'{single}'\"{double}\"", ""])
    return random.choice(["", " "]) + value + random.choice(["", " \t"])


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 8))])
def test_recovery_reads_a_unit_as_systemd_does(machine: SystemdMachine, seed: int) -> None:
    random = Random(seed)
    lines = [f"{random.choice(['', ' '])}V{n}={random_value(random)}\n# V=1\n" for n in range(200)]
    variables = "".join(lines) + "ONE=a b\n"
    (machine.path / "etc/variables").write_text(variables)
    words = '"a b%%c$$d\\"e\\\\f" \\\n# a comment\n  ${ONE} x${ONE}y $ONE \'g h\''
    parts = ["a", "é", "2%,", "%%", "%H", "%n", "$$", "${TWO}", r"\x41", r"\s", r"\n", r"\\", "' ; '", '""', r"'\' '"]
    words += "".join(f" {''.join(random.choices(parts, k=random.randint(1, 4)))}" for _ in range(100)) + " 5%"
    start = random.choice(["/record", "-/record", "@/record other", ":/record"])
    unit = '[Service]\nType=oneshot\nEnvironmentFile=/etc/variable*\nEnvironment="TWO=$a `b`\\t"\n'
    unit += f"ExecStart=/bin/false\nExecStart=\nExecStart={start} {words}\n"
    (machine.path / UNITS / "probe.service").write_text(unit)
    (machine.path / "record").write_text('#!/bin/sh\nenv -0 >/env; printf "%s\\0" "$0" "$@" >/argv\n')
    machine.check_output("chmod +x /record && systemctl start probe")
    seen = dict(pair.split("=", 1) for pair in (machine.path / "env").read_text().split("\0")[:-1])
    parsed = parse_environment(variables)
    assert parsed == {name: value for name, value in seen.items() if name[0] == "V" or name == "ONE"}
    machine.link_program()
    assert command_of(machine, "probe") == (machine.path / "argv").read_text().split("\0")[:-1]


def command_of(machine: SystemdMachine, unit: str) -> list[str]:
    code = f'import json, dqlite_py.admin.installer.service_unit as s; print(json.dumps(s.read_command("{unit}")[0]))'
    return json.loads(machine.check_output(f"/opt/dqlite-py/bin/python -c '{code}'"))


def test_an_edited_command_counts_before_systemd_has_reloaded_it(machine: SystemdMachine) -> None:
    machine.link_program()
    unit, head = machine.path / UNITS / "probe.service", "[Service]\nRemainAfterExit=yes\n"
    unit.write_text(f"{head}ExecStart=/bin/true %H\n")
    machine.check_output("systemctl start probe")
    unit.write_text(f"{head}Nice=1\nExecStart=/bin/true %H\n")
    assert command_of(machine, "probe") == ["/bin/true", machine.name]
    unit.write_text(f"{head}ExecStart=/bin/true 'below 5%'\n")
    assert command_of(machine, "probe") == ["/bin/true", "below 5%"]
