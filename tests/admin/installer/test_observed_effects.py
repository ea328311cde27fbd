"""An installation fails or warns unless what it was asked for has taken effect."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.admin.installer.dependencies import has_other_code
from dqlite_py.admin.installer.facts import Command
from dqlite_py.admin.installer.flags import Flags
from dqlite_py.admin.installer.k3s import health as k3s_health
from dqlite_py.admin.installer.k3s.configuration import K3sSetting, Rank, derived_secret
from dqlite_py.admin.installer.k3s_choices import own_k3s_names
from dqlite_py.admin.installer.layout import Program
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from harness import REPOSITORY
from harness.processes import eventually
from harness.systemd.k3s import CONFIG
from harness.systemd.machine import INSTALL, UNITS, SystemdMachine
from tests.admin.installer.sandbox_paths import LONE
from tests.admin.installer.services import insert, refusal, rows
from tests.admin.installer.situations import TOKEN, Situation, k3s_with, member, running_cluster
from tests.admin.installer.sleeping_k3s import K3S_TOKEN, put
from tests.backup.destination_model import new_key

SECRET = derived_secret(TOKEN)
BUCKET = "--cluster-init --snapshot-schedule=@daily --snapshot-dir=s3://backups/edge"
K3S_LOG = """\
time="1" level=fatal msg="an error of last week"
time="2" level=info msg="Starting k3s v1.35.1+k3s1 (0)"
time="3" level=info msg="Starting k3s v1.35.1+k3s1 (0)"
{}
time="5" level=info msg="Starting k3s v1.35.1+k3s1 (0)"
"""
LATE_K3S = f"""\
#!/bin/sh
[ "$1" = server ] || exit 0
systemd-notify --ready
! grep -q mistyped {CONFIG} || {{ sleep 2; echo 'Error: unknown flag: --mistyped'; exit 1; }}
exec sleep infinity
"""
LATE_K3S_UNIT = """\
[Service]
Type=notify
NotifyAccess=all
ExecStart=/usr/local/bin/k3s server
Restart=always
RestartSec=1
[Install]
WantedBy=multi-user.target
"""


class VirtualUnit:
    """A unit on virtual time. Each start takes 3 s, and lasts as long as the next item of ``lives_s``."""

    def __init__(self, lives_s: list[float], listens_after_s: float, log: str) -> None:
        self.now_s, self._lives_s, self._listens_after_s, self._log = 0.0, lives_s, listens_after_s, log

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def _phase(self) -> tuple[str, int, float]:
        start_s = 0.0
        for restarts, life_s in enumerate(self._lives_s):
            ends_s = {"activating": 3, "active": 3 + life_s, "deactivating": 4 + life_s, "auto-restart": 8 + life_s}
            for state, end_s in ends_s.items():
                if self.now_s < start_s + end_s:
                    return state, restarts, start_s + 3
            start_s += 8 + life_s
        return "failed", len(self._lives_s), 0

    def listens(self, _unit: str) -> bool:
        return self.now_s >= self._phase()[2] + self._listens_after_s

    def output(self, *words: str) -> str:
        state, restarts, ready_s = self._phase()
        shown = f"ActiveState={state}\nSubState={state}\nNRestarts={restarts}\n"
        outputs = {"show": f"{shown}ActiveEnterTimestampMonotonic={ready_s * 1e6:.0f}", "--quiet": self._log}
        return outputs.get(words[1], "")


def virtual_unit(monkeypatch, lives_s, listens_after_s=0.0, last_line="") -> VirtualUnit:
    unit = VirtualUnit(lives_s, listens_after_s, K3S_LOG.format(last_line))
    monkeypatch.setattr(k3s_health, "time", unit)
    monkeypatch.setattr(k3s_health, "_output", unit.output)
    monkeypatch.setattr(k3s_health, "_have_components_started", unit.listens)
    return unit


@pytest.mark.parametrize(
    ("lives_s", "listens_after_s", "runs"),
    [
        ([1e6], 0, True),
        ([1e6], 1e6, True),  # the scheduler is disabled
        ([5, 5, 1e6], 0, True),
        ([5] * 50, 0, False),
        ([40] * 50, 1e6, False),  # the scheduler waits for a node, and then rejects its flags
        ([5], 0, False),
    ],
)
def test_k3s_runs_only_when_one_invocation_outlasts_the_start_of_its_components(
    lives_s, listens_after_s, runs, monkeypatch
) -> None:
    unit = virtual_unit(monkeypatch, lives_s, listens_after_s)
    assert (k3s_health.wait_until_running("k3s.service") == "") == runs
    for _ in range(60):
        assert k3s_health.observe("k3s.service").is_crashing != runs
        unit.sleep(0.5)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (
            'time="4" level=error msg="Shutdown request received: \\"kubelet exited: bad\\""\nnoise',
            "kubelet exited: bad",
        ),
        ('time="4" level=fatal msg="no \x1b[2Jtoken"', "no [2Jtoken"),
        ("the last line", "the last line"),
    ],
)
def test_the_error_is_that_of_the_last_exit(line: str, cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    virtual_unit(monkeypatch, [5] * 50, last_line=line)
    assert cause in k3s_health.wait_until_running("k3s.service")


@pytest.mark.parametrize("command", [Command.INSTALL, Command.SET])
@pytest.mark.parametrize(
    ("earlier", "words", "is_refused"),
    [
        ("", "--restore=/mnt/a", True),
        ("--restore=/mnt/a", "--restore=/mnt/b", True),
        ("--restore=/mnt/a", "--restore=/mnt/a --restore-revision=7", True),
        ("--restore=/mnt/a", "--restore=/mnt/a/ --restore-identity=/mnt/key", False),
        ("", "--bump-revision=9 --mark-compacted", False),
    ],
)
def test_a_member_with_data_accepts_only_the_backup_that_it_came_from(earlier, words, is_refused, command) -> None:
    service = member("--cluster-init", restored=Flags(earlier.split()))
    situation = Situation(f"--cluster-init {words}", command, service=service, installed_address="10.0.0.2")
    if is_refused:
        with pytest.raises(StartRefused, match=r"service restore /mnt/.*service uninstall --data"):
            situation.decide()
    else:
        assert {*situation.decide().choices.settings.saved} == {"--cluster-init"}


def k3s_member(words: str, record: dict[str, str], own_names: tuple[str, ...], **config: str) -> Situation:
    k3s = k3s_with(config, stored_token=SECRET).with_drop_in(record)
    service = member("--cluster-init", has_k3s=True, own_k3s_names=own_names)
    return Situation(words, service=service, k3s=k3s, cluster=running_cluster(SECRET, record))


def test_recording_removes_a_setting_that_left_the_files_and_keeps_an_inherited_one() -> None:
    record = {"cluster-cidr": "10.52.0.0/16", "disable": "traefik"}
    kept = k3s_member("--k3s", record, ("disable",)).decide().k3s
    (warning,) = kept.warnings
    assert (kept.inherited, "disable" in warning, "--record-k3s-settings" in warning) == (record, True, True)
    recorded = k3s_member("--k3s --record-k3s-settings", record, ("disable",)).decide().k3s
    assert (recorded.record, recorded.inherited, recorded.warnings) == (*[{"cluster-cidr": "10.52.0.0/16"}] * 2, ())


@pytest.mark.parametrize("words", ["--k3s", "--k3s --record-k3s-settings"])
@pytest.mark.parametrize("record", [{"secrets-encryption": "true"}, {"service-cidr": "10.90.0.0/16"}])
def test_a_setting_that_cannot_change_outlives_its_deletion_from_the_files(words: str, record: dict[str, str]) -> None:
    decided = k3s_member(words, record, tuple(record)).decide().k3s
    (warning,) = decided.warnings
    assert (decided.record, decided.inherited, "--record-k3s-settings" in warning) == (record, record, False)


def test_a_setting_of_the_files_is_remembered_while_the_record_has_it() -> None:
    situation = k3s_member("--k3s", {"disable": "traefik"}, ("disable", "cluster-dns"), **{"cluster-domain": "edge"})
    flag = K3sSetting("cluster-cidr", ("10.52.0.0/16",), "the command line", Rank.FLAG)
    situation.k3s = replace(situation.k3s, settings=[*situation.k3s.settings, flag])
    assert own_k3s_names(situation.facts()) == ["cluster-domain", "disable"]


@pytest.mark.parametrize("config", [{"cluster-cidr": "10.52.0.0/16"}, {"token": "another"}])
def test_a_refusal_of_a_new_k3s_on_old_data_says_how_to_start_over(config: dict[str, str]) -> None:
    situation = replace(k3s_member("--k3s", {}, ()), k3s=k3s_with(config))
    with pytest.raises(StartRefused, match="service uninstall --data"):
        situation.decide()


def test_the_proxy_is_considered_only_for_a_bucket_and_not_by_a_package_upgrade() -> None:
    proxy = {"HTTPS_PROXY": "http://10.0.0.9:3128", "no_proxy": "localhost"}
    stored = [
        situation.decide().choices.proxy
        for situation in (
            Situation(BUCKET, environment=proxy),
            Situation("--cluster-init", environment=proxy),
            Situation(BUCKET, environment={"no_proxy": "localhost"}),
            Situation("", Command.UPGRADE, installed_address="10.0.0.2", service=member(BUCKET), environment=proxy),
        )
    ]
    assert stored == [proxy, {}, {}, {}]


def test_another_build_of_the_same_version_is_noticed(tmp_path: Path) -> None:
    installed = tmp_path / "lib/python3/site-packages/dqlite_py"
    installed.mkdir(parents=True)
    for entry in (REPOSITORY / "dqlite_py").iterdir():
        (installed / entry.name).symlink_to(entry)
    assert not has_other_code(Program(tmp_path))
    (installed / "errors.py").unlink()
    (installed / "errors.py").write_text("")
    assert has_other_code(Program(tmp_path))


@pytest.mark.process
def test_a_k3s_that_exits_after_its_start_fails_the_command_and_status(machine: SystemdMachine) -> None:
    machine.install_successfully(LONE)
    put(machine, bootstrap_key(K3S_TOKEN))
    (machine.path / "local/k3s").write_text(LATE_K3S)
    (machine.path / UNITS / "k3s.service").write_text(LATE_K3S_UNIT)
    machine.check_output("chmod +x /usr/local/bin/k3s && systemctl daemon-reload && mkdir -p /etc/rancher/k3s")
    machine.check_output(f"printf 'token: {K3S_TOKEN}\\nkubelet-arg: [mistyped=1]\\n' >{CONFIG}")
    assert "unknown flag: --mistyped" in refusal(machine, f"{INSTALL} --k3s")
    assert "unknown flag: --mistyped" in refusal(machine, "dqlite-py status")
    machine.check_output(f"sed -i /mistyped/d {CONFIG} && {INSTALL} --k3s && dqlite-py status")


@pytest.mark.process
@pytest.mark.parametrize(("ending", "state"), [("stop", "inactive"), ("kill --signal=USR1", "failed")])
def test_a_stop_that_ends_with_an_error_is_no_crash(ending: str, state: str, machine: SystemdMachine) -> None:
    (machine.path / UNITS / "k3s.service").write_text("[Service]\nExecStart=/bin/sleep infinity\nKillSignal=USR1\n")
    machine.check_output(f"systemctl daemon-reload && systemctl start k3s && systemctl {ending} k3s")
    eventually(lambda: machine.run("systemctl is-failed k3s").returncode == 0, "the unit has failed")
    script = "import health; print(health.observe('k3s.service').state)"
    assert machine.check_output(f'cd dqlite_py/admin/installer/k3s && python3 -c "{script}"').strip() == state


@pytest.mark.process
@pytest.mark.long
def test_only_the_same_restore_can_be_repeated_also_after_other_changes(machine: SystemdMachine) -> None:
    machine.install_successfully(LONE)
    for number in (1, 2):
        insert(machine, number)
        machine.check_output(f"dqlite-py snapshot save /mnt/{number}.zip")
    assert "service restore" in refusal(machine, f"{INSTALL} {LONE} --restore /mnt/1.zip")
    machine.check_output("dqlite-py service uninstall --data")
    machine.install_successfully(f"{LONE} --restore /mnt/1.zip")
    machine.check_output("dqlite-py service set --max-txn-ops 99 && rm /mnt/1.zip")
    assert "/mnt/1.zip" in refusal(machine, f"{INSTALL} {LONE} --restore /mnt/2.zip")
    assert "nothing is restored" in machine.install_successfully(f"{LONE} --restore /mnt/1.zip")
    record = machine.path / "etc/dqlite-py/service.json"  # earlier releases did not record the source
    record.write_text(json.dumps({**json.loads(record.read_text()), "restored": []}))
    assert "nothing is restored" in machine.install_successfully(f"{LONE} --restore /mnt/1.zip")
    assert rows(machine) == [1]


@pytest.mark.process
@pytest.mark.long
def test_a_destination_is_probed_as_the_service_and_its_warning_is_in_the_report(machine: SystemdMachine) -> None:
    machine.install_successfully(LONE)
    keys = "[default]\naws_access_key_id = root\naws_secret_access_key = secret\n"
    machine.check_output(f"mkdir -p /mnt/admin/.aws && printf '{keys}' >/mnt/admin/.aws/credentials")
    words = "--snapshot-schedule @yearly --snapshot-dir s3://backups/edge -o json"
    done = machine.check_output(f"HOME=/mnt/admin AWS_ENDPOINT_URL=http://127.0.0.1:9 dqlite-py service set {words}")
    assert [text for text in json.loads(done)["warnings"] if "--snapshot-dir" in text and "credentials" in text]


@pytest.mark.process
@pytest.mark.long
def test_an_upgrade_gives_the_sidecar_of_an_earlier_first_snapshot_to_the_service(machine: SystemdMachine) -> None:
    recipient = ",".join(new_key()[0])
    machine.install_successfully(f"{LONE} --snapshot-schedule @yearly --snapshot-dir /mnt/backup")
    machine.check_output(f"""dqlite-py snapshot save --name scheduled --dir /mnt/backup --recipient {recipient}
        cd /mnt/backup && chown dqlite-py: *.age && touch /mnt/of-root
        ln -s /mnt/of-root scheduled-a-1.zip.age.json && ln /mnt/of-root scheduled-b-1.zip.age.json
        install -o dqlite-py /dev/null scheduled-a-1.zip.age && install -o dqlite-py /dev/null scheduled-b-1.zip.age""")
    machine.check_output("dqlite-py service upgrade && rm /mnt/backup/scheduled-[ab]-* && dqlite-py status")
    assert machine.check_output("stat -c %U /mnt/backup/*.json /mnt/of-root").split() == ["dqlite-py", "root"]
    assert not json.loads(machine.check_output("dqlite-py service install -o json"))["changed"]


@pytest.mark.process
@pytest.mark.long
def test_a_removed_name_leaves_the_certificate_of_the_running_server(machine: SystemdMachine) -> None:
    def is_valid(name: str) -> bool:
        files = "--cacert ca.crt --cert client.crt --key client.key"
        curl = f"cd /etc/dqlite-py && curl -fs {files} --resolve {name}:2379:127.0.0.1 https://{name}:2379/version"
        return machine.run(curl).returncode == 0

    machine.install_successfully(f"{LONE} --tls-san a.test --tls-san b.test")
    assert (is_valid("a.test"), is_valid("b.test")) == (True, True)
    machine.check_output("dqlite-py service set --tls-san b.test")
    assert (is_valid("a.test"), is_valid("b.test")) == (False, True)


@pytest.mark.process
@pytest.mark.long
def test_the_service_runs_with_read_only_temporary_directories(machine: SystemdMachine) -> None:
    machine.link_program()
    machine.check_output("mount -t tmpfs -o ro none /tmp && mount -t tmpfs -o ro none /var/tmp")
    machine.install_successfully(LONE)
    insert(machine, 1)
    assert rows(machine) == [1]
