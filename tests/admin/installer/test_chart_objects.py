"""The objects that the Helm chart renders for its values, and what a real API server makes of them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from dqlite_py.cli.main import main
from harness import REPOSITORY, released
from tests.admin.installer.chart import CHART, Kubernetes, helm_program, kubernetes, page_block
from tests.admin.installer.kubelet import expand
from tests.docs.pages import DOCS
from tests.kit.requirements import NETWORK_NAMESPACES, program, require_program, requires
from tests.lib.metrics.alerts import SITES, check_fleet

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

IMAGE = yaml.safe_load(page_block("repository:"))
RECIPIENT = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
VALUES: dict[str, dict[str, Any]] = {
    "default": {},
    "bucket": yaml.safe_load(page_block("destination:")),
    "minimal": {
        "replicas": 1,
        "persistence": {"enabled": False},
        "tls": {"enabled": False},
        "auth": {"enabled": False},
        "backups": {"schedule": ""},
    },
    "everything": {
        "image": {**IMAGE["image"], "pullSecrets": ["registry"]},
        "replicas": 7,
        "antiAffinity": "preferred",
        "persistence": {"storageClass": "fast", "size": "1Gi"},
        "tls": {"existingSecret": "certificate"},
        "existingSecret": "credentials",
        "backups": {
            "schedule": "*/30 * * * *",
            "destination": "s3://backups/shop",
            "recipients": [RECIPIENT],
            "autoRestore": True,
            "identitySecret": "age",
        },
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "extraArgs": ["--cluster-name=$(NAME): $$5 # 'shop'"],
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "database", "operator": "Exists"}],
        "priorityClassName": "high",
        "podLabels": {"azure.workload.identity/use": "true"},
        "podAnnotations": {"example.org/note": "a: b"},
        "serviceAccount": {"create": True, "annotations": {"eks.amazonaws.com/role-arn": "arn:aws:iam::1:role/a"}},
    },
    "reset": {"resetToMember": 0},
}
OWN_SECRETS = {"existingSecret": "credentials", "tls": {"existingSecret": "certificate"}}


def template(
    values: dict[str, Any], name: str = "shop", *options: str, chart: Path = CHART
) -> subprocess.CompletedProcess[str]:
    command = [str(helm_program()), "template", name, str(chart), "--values=-", *options]
    given = IMAGE | (OWN_SECRETS if chart == CHART else {}) | values
    return subprocess.run(command, input=json.dumps(given), capture_output=True, text=True, check=False)


def rendered(values: dict[str, Any], *options: str, chart: Path = CHART) -> list[Any]:
    done = template(values, "shop", *options, chart=chart)
    assert done.returncode == 0, done.stderr
    return [one for one in yaml.safe_load_all(done.stdout) if one]


def previewed(cluster: Kubernetes, values: dict[str, Any], options: str = "", chart: Path = CHART) -> list[Any]:
    """Return the objects that Helm would install, including the Secrets that the chart generates."""
    (cluster.folder / "preview.yaml").write_text(json.dumps(IMAGE | values))
    printed = cluster.shell(f"helm template shop {chart} --dry-run=server --values=preview.yaml {options}")
    return [one for one in yaml.safe_load_all(printed) if one]


def only(kind: str, objects: list[Any]) -> Any:
    (found,) = (one for one in objects if one["kind"] == kind)
    return found


def resource_definition(kind: str) -> dict[str, Any]:
    """Return a definition of one of the Prometheus Operator's kinds, without its schema."""
    group, plural = "monitoring.coreos.com", f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
    return {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    requires(NETWORK_NAMESPACES, program("curl", "curl"), program("openssl", "openssl"))
    with kubernetes(tmp_path_factory.mktemp("kubernetes")) as (started, _):
        yield started


@pytest.mark.process
def test_an_api_server_accepts_all_objects_without_a_warning(cluster: Kubernetes) -> None:
    definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    for kind in ("ServiceMonitor", "PrometheusRule"):
        cluster.api.request(definitions, "POST", resource_definition(kind))
    cluster.shell("kubectl wait --for=condition=Established customresourcedefinitions --all")
    cluster.shell("kubectl label namespace default pod-security.kubernetes.io/warn=restricted")
    for values in (*VALUES.values(), {"tls": {"extraNames": ["db.example.org"]}}):
        objects = previewed(cluster, values)
        (cluster.folder / "objects.yaml").write_text(yaml.safe_dump_all(objects))
        options = "--dry-run=server --validate=strict --warnings-as-errors --output=name"
        assert len(cluster.shell(f"kubectl create {options} --filename=objects.yaml").split()) == len(objects)


@pytest.mark.parametrize("name", VALUES)
def test_every_rendered_flag_is_valid_and_has_an_effect(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    objects = rendered(VALUES[name])
    (container,) = only("StatefulSet", objects)["spec"]["template"]["spec"]["containers"]
    (members,) = (one["data"] for one in objects if one["kind"] == "ConfigMap" and "initial-cluster" in one["data"])
    (tmp_path / "secret").mkdir()
    for key in ("token", "root-password"):
        (tmp_path / "secret" / key).write_text("open-sesame")
    monkeypatch.setenv("DQLITE_PY_INITIAL_CLUSTER", members["initial-cluster"])
    monkeypatch.setattr("dqlite_py.cli.process.probe_destinations", lambda _config: [])  # there is no bucket
    arguments = [expand(one, {"NAME": "shop-dqlite-py-0"}) for one in container["args"]]
    assert set(VALUES[name].get("extraArgs", ())) <= set(arguments)
    assert main([*(one.replace("=/", f"={tmp_path}/") for one in arguments), "--check-config"]) == 0
    assert capsys.readouterr().err == ""


def parent_chart(folder: Path, *aliases: str, chart: Path = CHART) -> Path:
    """Create a chart that has an optional dependency on ``chart`` for each alias."""
    shutil.copytree(chart, folder / "charts/dqlite-py")
    needed = [{"name": "dqlite-py", "version": "*", "alias": one, "condition": f"{one}.enabled"} for one in aliases]
    about = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": needed}
    (folder / "Chart.yaml").write_text(yaml.safe_dump(about))
    (folder / "values.yaml").write_text(json.dumps(dict.fromkeys(aliases, IMAGE)))
    return folder


def first_chart(folder: Path) -> Path:
    """Unpack the chart of version 0.4.0."""
    archive = subprocess.check_output(["git", "archive", "--prefix=old/", released.FOURTH, "deploy"], cwd=REPOSITORY)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    return folder / "old/deploy/chart"


def selectors(objects: list[Any]) -> dict[tuple[str, str], Any]:
    """Return the selector, or None, of each lasting object by its kind and name."""
    lasting = (one for one in objects if one["kind"] != "Job")
    return {(one["kind"], one["metadata"]["name"]): one.get("spec", {}).get("selector") for one in lasting}


@pytest.mark.parametrize("name", ["default", "minimal"])
def test_a_sole_alias_renders_the_names_of_the_first_chart(name: str, tmp_path: Path) -> None:
    values = {"orders": OWN_SECRETS | VALUES[name], "unused": {"enabled": False}}
    old = parent_chart(tmp_path / "first", "orders", "unused", chart=first_chart(tmp_path))
    new = parent_chart(tmp_path / "second", "orders", "unused")
    assert selectors(rendered(values, chart=new)) == selectors(rendered(values, chart=old))


@pytest.mark.parametrize("added", ["accounts", "sessions"])
def test_a_further_alias_cannot_rename_a_rendered_cluster(added: str, tmp_path: Path) -> None:
    chart, values = parent_chart(tmp_path, "orders", added), {"orders": OWN_SECRETS, added: OWN_SECRETS}
    assert "set nameOverride" in template(values, chart=chart).stderr
    objects = rendered(values | {added: OWN_SECRETS | {"nameOverride": added}}, chart=chart)
    assert {name for kind, name in selectors(objects) if kind == "StatefulSet"} == {"shop-dqlite-py", f"shop-{added}"}


@pytest.mark.parametrize("override", ["", "storefront"])
def test_a_parent_chart_can_include_the_name_of_the_service(override: str, tmp_path: Path) -> None:
    chart = parent_chart(tmp_path, "orders")
    (chart / "templates").mkdir()
    (chart / "templates/own.yaml").write_text(
        'kind: Own\nhost: {{ include "dqlite-py.name" . }}\noverride: {{ quote .Values.nameOverride }}'
    )
    own = only("Own", rendered({"nameOverride": override, "orders": OWN_SECRETS}, chart=chart))
    assert (own["host"], own["override"]) == ("shop-dqlite-py", override)


@pytest.mark.process
def test_each_enabled_alias_gets_objects_of_its_own(cluster: Kubernetes, tmp_path: Path) -> None:
    chart = parent_chart(tmp_path, "orders", "User_data", "unused")
    objects = previewed(cluster, {"orders": {"enabled": True}, "unused": {"enabled": False}}, chart=chart)
    assert len({(one["kind"], one["metadata"]["name"]) for one in objects}) == len(objects)
    first, second = (one["spec"]["selector"] for one in objects if one["kind"] == "StatefulSet")
    assert first != second


@pytest.mark.process
def test_every_object_names_its_namespace(cluster: Kubernetes) -> None:
    objects = [*previewed(cluster, {}, "--namespace=123"), *rendered(VALUES["everything"], "--namespace=123")]
    assert {one["metadata"]["namespace"] for one in objects} == {"123"}


@pytest.mark.process
def test_helm_generates_the_secrets_in_a_namespace_that_it_creates(cluster: Kubernetes) -> None:
    cluster.shell("helm install new deploy/chart --set image.repository=a --namespace fresh --create-namespace")
    cluster.shell("kubectl get secrets --namespace fresh new-dqlite-py new-dqlite-py-ca new-dqlite-py-tls")


def test_the_members_get_the_service_account_labels_and_annotations() -> None:
    values = VALUES["everything"]
    objects = rendered(values)
    pod, account = only("StatefulSet", objects)["spec"]["template"], only("ServiceAccount", objects)["metadata"]
    assert pod["spec"]["serviceAccountName"] == account["name"]
    assert account["annotations"] == values["serviceAccount"]["annotations"]
    assert pod["metadata"]["annotations"] == values["podAnnotations"]
    assert values["podLabels"].items() < pod["metadata"]["labels"].items()


@pytest.mark.parametrize(
    ("image", "policy"),
    [
        ({"repository": "dqlite-py"}, "IfNotPresent"),
        ({"repository": "localhost/dqlite-py"}, "IfNotPresent"),
        ({"repository": "localhost/dqlite-py", "pullPolicy": "Always"}, "Always"),
        ({"repository": "localhost:5000/dqlite-py"}, None),
        ({"repository": "registry.example.org/dqlite-py"}, None),
    ],
)
def test_an_image_with_a_local_name_needs_no_registry(image: dict[str, str], policy: str | None) -> None:
    pod = only("StatefulSet", rendered({"image": image}))["spec"]["template"]
    assert pod["spec"]["containers"][0].get("imagePullPolicy") == policy


@pytest.mark.process
def test_an_upgrade_does_not_begin_to_pull_an_imported_image(cluster: Kubernetes) -> None:
    upgrade = "helm upgrade --install imported deploy/chart --set image.repository=registry.example.org/a"
    cluster.shell(f"{upgrade} --set image.pullPolicy=IfNotPresent; {upgrade}")
    policy = "kubectl get statefulset imported-dqlite-py -o 'jsonpath={..containers[0].imagePullPolicy}'"
    assert cluster.shell(policy) == "IfNotPresent"


@pytest.mark.process
def test_releases_of_the_first_chart_are_upgraded_in_place(cluster: Kubernetes) -> None:
    parent_chart(cluster.folder / "first", "orders", chart=first_chart(cluster.folder))
    parent_chart(cluster.folder / "second", "orders")
    parent_chart(cluster.folder / "third", "orders", "sessions")
    cluster.shell("helm install plain old/deploy/chart --set image.repository=a; helm install parent ./first")
    state = "kubectl get statefulsets,secrets plain-dqlite-py parent-dqlite-py -o 'jsonpath={..uid} {..data}'"
    before = cluster.shell(state)
    assert "set nameOverride" in cluster.shell("! helm upgrade parent ./third 2>&1")
    cluster.shell("helm upgrade plain deploy/chart --reuse-values; helm upgrade parent ./second")
    cluster.shell("helm upgrade parent ./third; kubectl get statefulset parent-sessions")
    assert cluster.shell(state) == before
    cluster.shell("helm rollback plain 1 --no-hooks")
    assert cluster.shell(state) == before


@pytest.mark.process
def test_a_cluster_keeps_its_names_when_the_other_alias_is_disabled(cluster: Kubernetes) -> None:
    parent_chart(cluster.folder / "pair", "orders", "sessions")
    cluster.shell("helm install pair ./pair")
    state = "kubectl get statefulset pair-orders -o 'jsonpath={..uid}'"
    before = cluster.shell(state)
    cluster.shell("helm upgrade pair ./pair --set sessions.enabled=false")
    assert cluster.shell(state) == before


@pytest.mark.process
def test_a_rollback_keeps_a_changed_password(cluster: Kubernetes) -> None:
    upgrade = "helm upgrade --install back deploy/chart --set image.repository=a"
    cluster.shell(f"""{upgrade}; kubectl patch secret back-dqlite-py -p '{{"data": {{"root-password": "bmV3"}}}}'""")
    for command in (upgrade, "helm rollback back 1 --no-hooks", f"helm uninstall back; {upgrade}"):
        cluster.shell(command)
        assert cluster.shell("kubectl get secret back-dqlite-py -o 'jsonpath={.data.root-password}'") == "bmV3"


@pytest.mark.process
def test_rendered_objects_can_be_applied_again_with_another_image(cluster: Kubernetes) -> None:
    for tag in ("1", "2"):
        values = {"image": {"repository": "a", "tag": tag}, "existingSecret": "a", "tls": {"existingSecret": "b"}}
        (cluster.folder / "values.yaml").write_text(json.dumps(values))
        cluster.shell(page_block("helm template"))


def test_a_release_with_existing_secrets_renders_the_same_objects_each_time() -> None:
    assert rendered(VALUES["everything"]) == rendered(VALUES["everything"])


def test_the_alerts_are_those_of_the_manual_and_match_only_their_release(tmp_path: Path) -> None:
    promtool = require_program("promtool", "prometheus")
    objects = rendered(VALUES["everything"])
    rules = only("PrometheusRule", objects)["spec"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    subprocess.run([promtool, "check", "rules", tmp_path / "rules.yaml"], check=True)
    (endpoint,) = only("ServiceMonitor", objects)["spec"]["endpoints"]
    (job,) = (one["replacement"] for one in endpoint["relabelings"] if one["targetLabel"] == "job")
    (original,) = yaml.safe_load((REPOSITORY / "deploy" / "prometheus-alerts.yaml").read_text())["groups"]
    (group,) = rules["groups"]
    *shared, own = group["rules"]
    assert own["expr"] == f'absent(up{{job="{job}"}})'
    assert [one | {"expr": ""} for one in shared] == [one | {"expr": ""} for one in original["rules"]]
    for rule in group["rules"]:
        # Any other word is a function, an operator, a label or a unit.
        metrics = re.findall(r"\b(?:up|[a-z]+_\w+)\b(?! ?\()(\{[^}]*\})?", rule["expr"])
        assert metrics, rule
        assert all(f'job="{job}"' in labels for labels in metrics), rule


def test_a_fault_of_one_release_fires_an_alert_for_that_release_only(tmp_path: Path) -> None:
    jobs, files = [], [tmp_path / f"rules{site}.yaml" for site in SITES]
    for site in SITES:
        objects = rendered({"serviceMonitor": {"enabled": True}}, f"--namespace=shop{site}")
        files[site].write_text(yaml.safe_dump(only("PrometheusRule", objects)["spec"]))
        (endpoint,) = only("ServiceMonitor", objects)["spec"]["endpoints"]
        jobs += [one["replacement"] for one in endpoint["relabelings"] if one["targetLabel"] == "job"]

    def target(site: int, server: int) -> dict[str, str]:
        pod = f"shop-dqlite-py-{server}"
        from_operator = {"namespace": f"shop{site}", "service": "members", "endpoint": "metrics", "pod": pod}
        return from_operator | {"job": jobs[site], "instance": pod}

    check_fleet(tmp_path, files, target)


def test_the_service_monitor_selects_only_the_service_with_the_metrics_port() -> None:
    objects = rendered(VALUES["everything"])
    monitor = only("ServiceMonitor", objects)["spec"]
    services = [one for one in objects if one["kind"] == "Service"]
    (selected,) = (s for s in services if monitor["selector"]["matchLabels"].items() <= s["metadata"]["labels"].items())
    assert monitor["endpoints"][0]["port"] in {port["name"] for port in selected["spec"]["ports"]}


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"image": {"repository": ""}}, "image.repository"),
        ({"podLabels": {"app.kubernetes.io/component": "db"}}, "podLabels"),
        ({"serviceAccount": {"annotations": {"a": "b"}}}, "serviceAccount.create"),
        ({"existingSecret": ""}, "set existingSecret"),  # each rendering would generate other secrets
        ({"tls": {}}, "set tls.existingSecret"),
        ({"replicas": 0}, "replicas"),
        ({"replicas": 2}, "replicas"),
        ({"replicaCount": 5}, "replicaCount"),
        ({"backups": {"recipient": RECIPIENT}}, "recipient"),
        ({"backups": {"autoRestore": True}}, "backups.destination"),
        ({"backups": {"schedule": "", "destination": "s3://b"}}, "backups.schedule"),
        ({"backups": {"autoRestore": True, "destination": "s3://b", "recipients": [RECIPIENT]}}, "identitySecret"),
        ({"backups": {"identitySecret": "age"}}, "backups.autoRestore"),
        ({"backups": {"autoRestore": True, "destination": "s3://b", "identitySecret": "age"}}, "backups.recipients"),
        ({"tls": {"enabled": False, "existingSecret": "certificate"}}, "tls.enabled"),
        ({"tls": {"existingSecret": "certificate", "extraNames": ["db"]}}, "tls.extraNames"),
        ({"resetToMember": 3}, "resetToMember"),
        ({"resetToMember": 0, "persistence": {"enabled": False}}, "persistence.enabled"),
    ],
)
def test_values_that_cannot_work_are_refused(values: dict[str, Any], named: str) -> None:
    done = template(values)
    assert done.returncode == 1
    assert named in done.stderr


def test_plaintext_backups_are_restored_without_an_identity() -> None:
    done = template({"backups": {"autoRestore": True, "destination": "s3://b", "recipients": ["none"]}})
    assert done.returncode == 0, done.stderr
    assert "--snapshot-recipients=none" in done.stdout


def test_a_blank_list_of_recipients_means_the_default() -> None:
    done = template({"backups": {"autoRestore": True, "destination": "s3://b", "recipients": None}})
    assert done.returncode == 0, done.stderr
    assert "--snapshot-recipients" not in done.stdout


@pytest.mark.parametrize("name", ["1st", "shop.eu", "s" * 43])
def test_a_release_name_that_cannot_name_its_objects_is_refused(name: str) -> None:
    done = template({}, name)
    assert done.returncode == 1
    assert f"{name}-dqlite-py" in done.stderr


def test_the_manual_names_only_values_that_exist() -> None:
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    pattern = rf"`((?:{'|'.join(defaults)})(?:\.\w+)?)[`:]"
    named = set(re.findall(pattern, (DOCS / "containers.md").read_text())) - {"tls.crt", "tls.key"}
    assert "backups.autoRestore" in named
    for section, _, key in (one.partition(".") for one in named):
        assert not key or key in defaults[section], (section, key)
