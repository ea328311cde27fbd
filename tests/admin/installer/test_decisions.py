"""The installer's checks and plans for described machines. These tests need neither root nor systemd."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from dqlite_py.admin.installer.checks import check
from dqlite_py.admin.installer.choices import choose
from dqlite_py.admin.installer.facts import Cluster, Command, Contact
from dqlite_py.admin.installer.flags import Flags
from dqlite_py.admin.installer.k3s.configuration import Datastore, derived_secret
from dqlite_py.admin.installer.k3s.shared_settings import K3sState, drift
from dqlite_py.admin.installer.messages import announce
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from tests.admin.installer.situations import (
    CONFIG,
    JOIN,
    NETWORKS,
    TOKEN,
    Decision,
    Situation,
    k3s_with,
    member,
    running_cluster,
)

DERIVED = derived_secret(TOKEN)
FOLLOWING = Flags(("--follow-address",))
LISTED = "--initial-cluster=n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380"
# For each setting, groups of equivalent values. The first group is k3s's default.
SHARED = {
    "cluster-cidr": [["10.42.0.0/16"], ["10.200.0.0/16,fd00:1::/56", "10.200.0.0/16\nFD00:0001::/56"]],
    "secrets-encryption": [["false", "0"], ["true", "1"]],
    "flannel-backend": [["vxlan"], ["none"], ["host-gw"]],
    "disable": [["traefik"], ["servicelb,traefik", "traefik\nservicelb"]],  # only servicelb must agree
}
INPUT_AND_OUTPUT = (
    *("builtins.open", "io.open", "subprocess.Popen", "socket.socket", "socket.gethostname"),
    *(f"os.{name}" for name in ("access", "listdir", "lstat", "open", "scandir", "stat", "urandom")),
)


def random_situation(random: Random) -> Situation:
    def sometimes(*values: str) -> str:
        return random.choice(values) if random.random() < 0.25 else ""

    secret, joins = random.choice([DERIVED, "rotated-secret"]), random.random() < 0.7
    record = {name: sometimes(*(group[0] for group in groups)) for name, groups in SHARED.items()}
    record["virtual-ip"] = sometimes("10.0.0.100")
    config = {name: sometimes(*random.choice(groups)) for name, groups in SHARED.items()}
    config |= {"token": sometimes(secret, secret, "mistyped-secret"), "node-ip": sometimes("10.0.0.2")}
    role = JOIN + random.choice(["", f"::k3s:{secret}"]) if joins else f"--cluster-init --token={TOKEN}"
    virtual_ip = sometimes("--virtual-ip=10.0.0.100", "--virtual-ip=10.0.0.101")
    situation = Situation(
        f"--k3s {role} {sometimes('--address=10.0.0.2')} {virtual_ip}",
        network=sometimes(*NETWORKS) or "plain",
        k3s=k3s_with({name: value for name, value in config.items() if value}, sometimes(secret, "outdated-secret")),
        environment={"K3S_TOKEN": sometimes(secret, "mistyped-secret")},
        keepalived="" if sometimes("missing") else "/usr/sbin/keepalived",
    )
    if random.random() < 0.4:
        situation.service, situation.installed_address = member(role, has_k3s=True), "10.0.0.2"
        situation.k3s = replace(situation.k3s, stored_token=random.choice([secret, "outdated-secret"]))
    if joins or situation.service.has_data:
        situation.cluster = running_cluster(secret, {name: value for name, value in record.items() if value})
    return situation


def group_of(name: str, value: str) -> int:
    return next((number for number, group in enumerate(SHARED[name]) if value in group), 0)


def expected_address(situation: Situation) -> str:
    if "--address" in situation.words or situation.installed_address:
        return "10.0.0.2"
    if situation.k3s.value("node-ip") and situation.network != "down":
        return "10.0.0.2"
    return {"plain": "10.0.0.2", "air gap": "10.0.0.2", "uplink": "198.51.100.7"}.get(situation.network, "")


def expected_refusals(situation: Situation) -> set[str]:
    """The model: return the words of which the refusal must name one; none if the installation must proceed."""
    state, k3s, found = situation.cluster.k3s, situation.k3s, set()
    record, given = state.record if state else {}, situation.words.partition("--virtual-ip=")[2]
    config = {one.name: "\n".join(one.values) for one in k3s.settings if one.origin == CONFIG}
    if not expected_address(situation):
        found.add("--address")
    joined = situation.words.partition("::k3s:")[2].partition(" ")[0]
    known = [DERIVED, joined, k3s.value("token"), k3s.stored_token, situation.environment["K3S_TOKEN"]]
    if state and not state.bootstrap_keys & {*map(bootstrap_key, [config["token"]] if "token" in config else known)}:
        found.add("another token")
    if state and not situation.service.has_data:
        found |= {
            name for name in SHARED.keys() & config if group_of(name, config[name]) != group_of(name, record.get(name))
        }
        if given and record.get("virtual-ip", given) != given:
            found.add("omit --virtual-ip")
    if (given or "virtual-ip" in record) and (situation.network == "down" or not situation.keepalived):
        found.add("subnet" if situation.network == "down" else "keepalived")
    return found


def assert_fits(situation: Situation, decision: Decision) -> None:
    settings, state, k3s = decision.choices.settings, situation.cluster.k3s, decision.k3s
    assert settings.address == expected_address(situation)
    assert settings.flags.is_on("follow-address") == ("--address" not in situation.words)
    if settings.flags.is_on("follow-address"):
        assert settings.flags.value("exclude-addresses") == k3s.record.get("virtual-ip", "")
    assert not settings.saved.without("cluster-init", "server", "address", "snapshot-schedule", "snapshot-history")
    assert settings.saved.value("snapshot-history") == "48h"
    assert settings.flags.value("snapshot-schedule") == "0 */12 * * *"
    assert decision.is_join == ("--server" in situation.words and not situation.service.has_data)
    assert not any(secret in step for step in decision.steps for secret in (TOKEN, k3s.secret))
    restarts = [step.split()[-1] for step in decision.steps if step.startswith("run systemctl restart")]
    assert restarts == ["dqlite-py.service", "k3s.service"]
    for name in SHARED:
        used = "\n".join(situation.k3s.with_drop_in(k3s.inherited).values(name))
        recorded = k3s.record.get(name, "").lower().replace("0001", "1")
        assert group_of(name, used) == group_of(name, recorded) or any(name in text for text in k3s.warnings)
        assert not state or k3s.record.get(name) == state.record.get(name)
    assert not state or bootstrap_key(k3s.secret) in state.bootstrap_keys


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(3))
def test_random_machines_are_refused_or_planned_as_the_model_says_without_any_io(seed: int) -> None:
    random, outcomes = Random(seed), Counter()
    Situation("--k3s --cluster-init").decide()  # imports happen here
    for _ in range(1000):
        situation = random_situation(random)
        with pytest.MonkeyPatch.context() as patch:
            for name in INPUT_AND_OUTPUT:
                patch.setattr(name, None)
            try:
                result = situation.decide()
            except StartRefused as error:
                result = error.reason
        expected = expected_refusals(situation)
        if isinstance(result, str):
            assert any(word in result for word in expected), (result, situation)
            assert "-secret" not in result
        else:
            assert not expected, situation
            assert_fits(situation, result)
        outcomes.update(expected or ["accepted"])
    assert {"accepted", "--address", "another token", "keepalived", "omit --virtual-ip", *SHARED} <= {*outcomes}


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("command", [Command.INSTALL, Command.UPGRADE])
def test_an_upgrade_keeps_the_address_and_does_not_restart_k3s(command: Command, network: str) -> None:
    service = member("--cluster-init --snapshot-schedule=@daily", has_k3s=True)
    decision = Situation("", command, network, "10.0.0.2", service, k3s_with({"node-ip": "198.51.100.7"})).decide()
    assert (decision.choices.settings.address, decision.choices.settings.saved) == ("10.0.0.2", service.saved)
    assert "run systemctl restart k3s.service" not in decision.steps


@pytest.mark.parametrize(("command", "words"), [(Command.UPGRADE, ""), (Command.SET, "--snapshot-retention=9")])
def test_an_upgrade_keeps_the_address_of_a_tunnel_that_is_down(command: Command, words: str) -> None:
    situation = Situation(words, command, "plain", "100.64.0.2", member("--cluster-init"))
    assert situation.decide().choices.settings.address == "100.64.0.2"


@pytest.mark.parametrize(
    ("words", "history"),
    [
        ("--cluster-init --snapshot-mirror=s3://b --snapshot-schedule=@daily", "48h"),
        ("--cluster-init --snapshot-dir=/mnt", "48h"),
        ("--cluster-init --snapshot-history=0", "0"),
        ("--cluster-init --snapshot-changes=1m", ""),
        ("--cluster-init --snapshot-schedule=", ""),
        ("--cluster-init --snapshot-dir=s3://b", "48h"),
        (f"--server=https://10.0.0.1:2379 --token={TOKEN} --snapshot-dir=/mnt", "48h"),
    ],
)
def test_the_operators_backup_flags_take_precedence_over_the_default_archive(words: str, history: str) -> None:
    assert choose(Situation(f"--k3s {words}").facts()).settings.saved.value("snapshot-history") == history


@pytest.mark.parametrize("words", ["", "--k3s", "--k3s --cluster-init"])
@pytest.mark.parametrize("history", ["", "--snapshot-history=48h"])
def test_an_existing_server_gets_the_archive_with_k3s_and_otherwise_a_note(words: str, history: str, capsys) -> None:
    service = member(f"--cluster-init --snapshot-schedule=@daily {history}", has_k3s=True)
    facts = Situation(words, installed_address="10.0.0.2", service=service).facts()
    announce(facts, choices := choose(facts))
    assert choices.settings.saved.value("snapshot-history") == ("48h" if words or history else "")
    assert ("service set --snapshot-history" in "".join(capsys.readouterr())) == (not (words or history))


def test_an_upgrade_does_not_open_a_listed_peer_port_on_other_addresses() -> None:
    flags = Situation("", Command.UPGRADE, "uplink", "10.0.0.2", member(LISTED)).decide().choices.settings.flags
    assert not flags.only("follow-address", "listen-peer-urls")


def test_a_list_of_peers_does_not_take_the_client_address_out_of_the_certificate() -> None:
    service = member(f"{LISTED} --tls-san=10.0.0.2 --advertise-client-urls=https://198.51.100.7:2379")
    assert Situation("", Command.UPGRADE, "uplink", "", service).decide().choices.settings.address == "198.51.100.7"


def test_a_member_without_tls_never_follows_its_machine_onto_another_interface() -> None:
    def upgraded(network: str, unit_flags: Flags) -> Flags:
        service = member("--server=http://10.0.0.1:2379", unit_flags=unit_flags)
        flags = Situation("", Command.UPGRADE, network, "10.0.0.2", service).decide().choices.settings.flags
        return flags.only("follow-address", "address-interface")

    confined = FOLLOWING.plus(["--address-interface=eth0"])
    assert upgraded("uplink", Flags()) == upgraded("down", confined) == confined
    assert not upgraded("down", Flags())


@pytest.mark.parametrize(("variable", "is_moved"), [("", True), ("old", True), ("rotated", False)])
def test_an_upgrade_does_not_replace_a_rotated_token_by_the_one_in_the_drop_in(variable: str, is_moved: bool) -> None:
    k3s = k3s_with(saved_token=variable).with_drop_in({"token": "old", "datastore-endpoint": "https://10.0.0.2:2379"})
    steps = Situation("", Command.UPGRADE, "plain", "10.0.0.2", member(JOIN, has_k3s=True), k3s).decide().steps
    assert any("K3S_TOKEN" in step for step in steps) == is_moved


def test_a_member_follows_the_interface_that_flannel_uses() -> None:
    situation = Situation("--k3s --cluster-init", network="uplink", k3s=k3s_with({"flannel-iface": "eth0"}))
    settings = situation.decide().choices.settings
    assert (settings.address, settings.flags.value("address-interface")) == ("10.0.0.2", "eth0")


@pytest.mark.parametrize(
    "word",
    [
        "--advertise-client-urls=https://10.0.0.2:2379",
        "--listen-peer-urls=https://10.0.0.2:2380",
        "--cert-file=/etc/own.crt",
        "--initial-cluster=n2=https://n2.site.test:2380",
        "--initial-cluster=n2=https://10.0.0.2:2380",
    ],
)
def test_a_member_does_not_follow_an_address_that_the_operator_has_fixed(word: str) -> None:
    assert not Situation(f"--cluster-init {word}").decide().choices.settings.flags.only("follow-address")


def test_the_list_that_repairs_moved_members_is_accepted_and_may_become_stale() -> None:
    service = member("--cluster-init", peer_urls=("https://10.0.9.1:2380",), unit_flags=FOLLOWING)
    repair = Situation(LISTED, Command.SET, "ambiguous", "10.0.9.2", service, cluster=Cluster(Contact.UNREACHABLE))
    later = member(LISTED.replace("0.0.2", "0.0.22"), unit_flags=FOLLOWING)
    for situation in (repair, Situation("", Command.UPGRADE, "plain", "10.0.0.2", later)):
        flags = situation.decide().choices.settings.flags
        assert {"--follow-address", "--initial-advertise-peer-urls=https://10.0.0.2:2380"} <= {*flags}
    with pytest.raises(StartRefused, match="unknown servers"):
        replace(repair, cluster=Cluster(Contact.RESPONDED, id=8)).decide()


def test_a_member_refuses_a_wrong_token_but_accepts_the_one_from_before_a_rotation() -> None:
    service = member("--cluster-init", token="rotated")
    assert Situation(f"--token={TOKEN}", service=service).decide().steps
    with pytest.raises(StartRefused, match="token rotate"):
        Situation("--token=mistyped", service=service).decide()


def test_the_token_of_a_repeated_join_is_judged_after_the_cluster_is_read() -> None:
    """If it belongs to another cluster, that is the more useful refusal."""
    facts = Situation(f"{JOIN}-mistyped", service=member(JOIN)).facts()
    check(facts)
    with pytest.raises(StartRefused, match="token rotate"):
        check(replace(facts, cluster=Cluster(Contact.UNREACHABLE), is_cluster_read=True))


def test_only_a_join_without_k3s_waits_for_an_unreachable_cluster() -> None:
    assert not Situation(JOIN, cluster=Cluster(Contact.UNREACHABLE)).decide().is_join
    with pytest.raises(StartRefused, match="cannot reach"):
        Situation(f"--k3s {JOIN}", cluster=Cluster(Contact.UNREACHABLE)).decide()


@pytest.mark.parametrize(("words", "has_k3s"), [("", False), ("", True), (f"--k3s {JOIN}", True)])
def test_a_failed_start_does_not_uninstall_a_service_that_has_lost_its_data(words: str, has_k3s: bool) -> None:
    """k3s keeps working through the proxy, and ``service rejoin`` needs the unit."""
    service = member(JOIN, cluster_id=0, unit_flags=FOLLOWING, has_unit=True, has_k3s=has_k3s)
    situation = Situation(words, service=service, cluster=running_cluster(DERIVED, {}))
    assert not situation.decide().is_join
    for unfinished in (replace(service, is_joining=True), replace(service, has_unit=False)):
        assert replace(situation, service=unfinished).decide().is_join


def test_servers_that_found_a_cluster_together_agree_on_the_first_record() -> None:
    cluster = Cluster(k3s=K3sState(record={"secrets-encryption": "true"}))  # no k3s has started yet
    situation = Situation(f"--k3s {LISTED} --token={TOKEN}", cluster=cluster)
    assert situation.decide().k3s.inherited == situation.decide().k3s.record == cluster.k3s.record
    with pytest.raises(StartRefused, match="secrets-encryption"):
        replace(situation, k3s=k3s_with({"secrets-encryption": "false"})).decide()


def test_a_server_on_a_new_subnet_inherits_the_replaced_virtual_ip() -> None:
    k3s = k3s_with(stored_token=DERIVED).with_drop_in({"tls-san": "10.0.9.100"})
    situation = Situation("--k3s", service=member(JOIN, has_k3s=True), k3s=k3s)
    assert situation.decide().steps  # the checks first run before the cluster is read
    situation.cluster = running_cluster(DERIVED, {"virtual-ip": "10.0.0.100"})
    assert situation.decide().choices.settings.flags.value("exclude-addresses") == "10.0.0.100"


def test_a_new_cluster_does_not_take_the_virtual_ip_of_one_that_the_machine_has_left() -> None:
    situation = Situation("--k3s --cluster-init", k3s=k3s_with().with_drop_in({"tls-san": "10.0.0.100"}))
    assert situation.decide().k3s.record == {}


def test_a_joining_server_does_not_define_the_settings_of_an_older_cluster() -> None:
    k3s = Situation(f"--k3s {JOIN}", cluster=running_cluster(DERIVED, None)).decide().k3s
    assert (k3s.record, len(k3s.warnings)) == (None, 1)


def test_a_changed_setting_is_reported_until_it_is_recorded_and_inherited() -> None:
    cluster, service = running_cluster(DERIVED, {"flannel-backend": "host-gw"}), member(JOIN)
    unchanged = k3s_with(stored_token=DERIVED).with_drop_in(cluster.k3s.record)
    changed = k3s_with({"flannel-backend": "none"}, stored_token=DERIVED).with_drop_in(cluster.k3s.record)
    assert list(drift(unchanged, cluster.k3s)) == []
    ((text, remedy),) = drift(changed, cluster.k3s)  # although the drop-in still hides the change
    assert (CONFIG in text, "--record-k3s-settings" in remedy) == (True, True)

    recorded = Situation("--k3s --record-k3s-settings", service=service, k3s=changed, cluster=cluster).decide().k3s
    assert (recorded.record, recorded.inherited, recorded.warnings) == ({"flannel-backend": "none"}, {}, ())
    cluster = running_cluster(DERIVED, recorded.record)
    assert len(list(drift(unchanged, cluster.k3s))) == 1
    assert Situation("--k3s", service=service, k3s=unchanged, cluster=cluster).decide().k3s.inherited == recorded.record


@pytest.mark.parametrize("setting", ["node-ip", "advertise-address", "bind-address"])
def test_k3s_may_not_take_the_virtual_ip_as_its_own(setting: str) -> None:
    with pytest.raises(StartRefused, match=setting):
        Situation("--k3s --cluster-init --virtual-ip=10.0.0.100", k3s=k3s_with({setting: "10.0.0.100"})).decide()


def test_the_machines_only_address_is_refused_as_a_virtual_ip() -> None:
    with pytest.raises(StartRefused, match="choose an unused one"):
        Situation("--k3s --cluster-init --virtual-ip=10.0.0.2").decide()


def migration(config: dict[str, str], words: str = "") -> Decision:
    k3s = k3s_with(config, own_data=Datastore.ETCD, stored_token="secret")
    return Situation(f"--k3s --cluster-init --migrate {words}", k3s=k3s).decide()


def test_a_migration_first_stops_a_service_that_would_create_an_empty_cluster() -> None:
    """The unit of a failed installation is restarted until embedded etcd releases its ports."""
    steps = migration({}).steps
    assert steps.index("remove the units of an earlier run") < steps.index("run systemctl stop k3s.service")


def test_a_server_of_another_k3s_cluster_is_not_migrated() -> None:
    k3s = k3s_with(own_data=Datastore.ETCD, stored_token="of-another-cluster")
    with pytest.raises(StartRefused, match="does not hold the data"):
        Situation(f"--k3s {JOIN} --migrate", k3s=k3s, cluster=running_cluster(DERIVED, {})).decide()


ETCD_SETTINGS = {
    "etcd-s3": "true",
    "etcd-s3-bucket": "offsite",
    "etcd-s3-folder": "/edge/",
    "etcd-s3-endpoint": "s3.site.test:9000",
    "etcd-s3-insecure": "true",
    "etcd-s3-access-key": "user",
    "etcd-s3-secret-key": "PASSWORD",
    "etcd-s3-retention": "30",
    "etcd-snapshot-retention": "10",
    "etcd-snapshot-schedule-cron": "@every 6h",
    "etcd-arg": "quota-backend-bytes=8000000000\nlog-level=debug",
    "etcd-snapshot-compress": "true",
    "etcd-expose-metrics": "true",
    "etcd-s3-config-secret": "name",
    "etcd-setting-of-a-later-release": "1",
}


def test_a_migration_keeps_the_backups_of_embedded_etcd() -> None:
    choices = migration(ETCD_SETTINGS).choices
    assert {*choices.settings.saved} == {
        "--cluster-init",
        "--snapshot-mirror=s3://offsite/edge",
        "--snapshot-schedule=0 */6 * * *",
        "--snapshot-retention=30",
        "--snapshot-history=48h",
        "--quota-backend-bytes=8000000000",
        "--listen-metrics-urls=http://localhost:2381,http://10.0.0.2:2381",
    }
    assert not choices.settings.flags.only("follow-address")  # it could not listen after a move
    assert choices.variables == {
        "AWS_ENDPOINT_URL_S3": "http://s3.site.test:9000",
        "AWS_ACCESS_KEY_ID": "user",
        "AWS_SECRET_ACCESS_KEY": "PASSWORD",
    }
    assert migration(ETCD_SETTINGS, "--snapshot-mirror=s3://offsite/edge").choices.variables == choices.variables
    own = migration(ETCD_SETTINGS, "--snapshot-dir=s3://another").choices
    assert (own.variables, own.settings.flags.value("snapshot-mirror")) == ({}, "")


@pytest.mark.parametrize("seed", range(2))
def test_a_migration_names_each_setting_of_embedded_etcd(seed: int) -> None:
    random = Random(seed)
    for _ in range(50):
        config = {name: value for name, value in ETCD_SETTINGS.items() if random.random() < 0.7}
        translation = migration(
            config, random.choice(["--snapshot-mirror=", "--snapshot-dir=s3://b"])
        ).choices.translation
        text = " ".join([*translation.notes, *translation.warnings])
        assert {*config} <= {word.strip(".,:") for word in text.split()}
        assert "PASSWORD" not in text


UPLOADS = {"etcd-s3": "true", "etcd-s3-bucket": "offsite"}


@pytest.mark.parametrize(
    ("config", "flag"),
    [
        ({"etcd-s3": "true", "etcd-s3-config-secret": "name"}, "--snapshot-mirror=s3://offsite"),
        ({"etcd-s3": "true", "etcd-s3-config-secret": "name"}, "--snapshot-mirror="),
        (UPLOADS | {"etcd-s3-skip-ssl-verify": "true"}, "--snapshot-mirror=s3://offsite"),
        (UPLOADS | {"etcd-s3-endpoint-ca": "/missing.pem"}, "--snapshot-mirror=s3://offsite"),
        (UPLOADS | {"etcd-s3-bucket-lookup-type": "dns"}, "--snapshot-mirror=s3://offsite"),
        ({"etcd-snapshot-dir": "/srv/private/snapshots"}, "--snapshot-dir=/srv/backups"),
        ({"etcd-snapshot-retention": "0"}, "--snapshot-retention=100"),
        ({"etcd-disable-snapshots": "true"}, "--snapshot-schedule="),
        ({"etcd-snapshot-setting-of-a-later-release": "1"}, "--snapshot-schedule=@daily"),
    ],
)
def test_a_backup_setting_without_a_translation_is_refused_until_a_flag_replaces_it(config: dict, flag: str) -> None:
    with pytest.raises(StartRefused, match=f"{[*config][-1]}.*{flag.partition('=')[0]}"):
        migration(config)
    assert flag in migration(config, flag).choices.settings.saved


@pytest.mark.parametrize("exposes", ["true", "false"])
def test_a_migration_keeps_the_metrics_arguments_of_embedded_etcd(exposes: str) -> None:
    words = ["listen-metrics-urls=http://0.0.0.0:9381", "metrics=extensive"]
    saved = migration({"etcd-expose-metrics": exposes, "etcd-arg": "\n".join(words)}).choices.settings.saved
    assert [*saved.only("listen-metrics-urls", "metrics")] == [f"--{word}" for word in words]
