"""Whether each option of a site is in effect on a server, and each absent one is not. No check reads a setting."""

from __future__ import annotations

import re
from collections.abc import Iterator

from harness.systemd.k3s import K3S_DATA
from harness.systemd.machine import SystemdMachine
from tests.scenarios.sites import k3s, settings
from tests.scenarios.sites.site import CLIENT_FILES, CURL, Site, call, encode

_DEFAULT_METRICS_PORT = 2381
_DEFAULT_QUOTA_BYTES = 2 << 30
Comparison = tuple[str, object, object]  # the subject, the observed value and the right one


def wrong_settings(site: Site, machine: SystemdMachine, flags: dict[str, str]) -> list[str]:
    """Return a sentence for each effect that differs from the site's options and the server's ``flags``."""
    comparisons = [*_datastore(site, machine, flags), *(_k3s(site, machine) if site.has_k3s else ())]
    return [f"{machine.name}: {what} is {seen!r}, not {right!r}" for what, seen, right in comparisons if seen != right]


def _datastore(site: Site, machine: SystemdMachine, flags: dict[str, str]) -> Iterator[Comparison]:
    ports = (_DEFAULT_METRICS_PORT, settings.METRICS_PORT)
    pages = {port: machine.run(f"{CURL} http://localhost:{port}/metrics").stdout for port in ports}
    port = ports["listen-metrics-urls" in flags]
    yield "the list of ports with metrics", [one for one in ports if pages[one]], [port]
    quota = [float(one) for one in re.findall(r"(?m)^etcd_server_quota_backend_bytes (\S+)", pages[port])]
    yield "the quota", quota, [float(flags.get("quota-backend-bytes", _DEFAULT_QUOTA_BYTES))]
    report = machine.run("dqlite-py status --output json").stdout
    yield "the running version", re.findall(r'"dqlite_py_version": "([^"+]*)', report), [site.release.version]

    reads = [{"request_range": {"key": encode("key")}}] * (settings.MAX_TXN_OPS + 1)
    error = call(machine, "txn", {"success": reads}).get("error", "")
    too_many = "etcdserver: too many operations in txn request"
    yield f"the error of {len(reads)} operations", error, too_many if "max-txn-ops" in flags else ""

    name = f"--resolve {settings.TLS_NAME}:2379:127.0.0.1 https://{settings.TLS_NAME}:2379/version"
    is_accepted = machine.run(f"{CURL} {CLIENT_FILES} {name}").returncode == 0
    yield f"the certificate's validity for {settings.TLS_NAME}", is_accepted, "tls-san" in flags

    files = machine.run("ls -l /proc/$(systemctl show --value -p MainPID dqlite-py)/fd").stdout
    yield f"the use of {settings.LOG_FILE}", settings.LOG_FILE in files, "log-outputs" in flags


def _k3s(site: Site, machine: SystemdMachine) -> Iterator[Comparison]:
    flags, option = k3s.api_server_flags(machine), site.row["k3s-setting"]
    yield "k3s's use of the datastore", "127.0.0.1:2378" in flags.get("etcd-servers", ""), True
    yield "k3s's event-ttl", flags.get("event-ttl"), settings.EVENT_TTL if option == "own" else None
    ports = settings.NODE_PORTS if option == "shared" else "30000-32767"
    yield "k3s's service-node-port-range", flags.get("service-node-port-range"), ports
    if site.row["k3s-token"] == "given" or site.row["old-data"] != "no":
        token = (machine.path / K3S_DATA / "token").read_text().strip().rpartition(":")[2]
        yield "k3s's token", token, settings.K3S_TOKEN
    if site.row["virtual-ip"] == "yes":
        done = machine.run(f"{CURL} --insecure --max-time 5 https://{settings.VIRTUAL_IP}:6443/ping")
        yield "the error of a request to the virtual IP", done.stderr.strip(), ""
