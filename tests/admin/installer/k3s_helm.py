"""A chart with a generated password and a volume, and an image for the Jobs of k3s's Helm controller."""

from __future__ import annotations

import gzip
import json
from base64 import b64encode
from typing import Any

from tests.admin.installer.chart import helm_program
from tests.admin.installer.containers import IMAGE, archive, image

JOB_IMAGE = "localhost/helm-job:test"
# The controller passes `install` with Helm's options, or `delete`, and mounts the chart as a ConfigMap.
ENTRY_SCRIPT = """\
set -e
export HOME=/tmp
if [ "$1" = delete ]; then
    exec /helm uninstall "$NAME" --namespace "$TARGET_NAMESPACE" --ignore-not-found
fi
shift
/busybox base64 -d "/chart/$NAME.tgz.base64" >/tmp/chart.tgz
exec /helm upgrade --install "$@" "$NAME" /tmp/chart.tgz
"""
# Like most charts of databases, this one generates a password unless its Secret exists.
SECRET = """\
{{- $old := lookup "v1" "Secret" .Release.Namespace "db" }}
apiVersion: v1
kind: Secret
metadata:
  name: db
data:
  password: {{ if $old }}{{ $old.data.password }}{{ else }}{{ randAlphaNum 24 | b64enc }}{{ end }}
"""
# The pod puts a random file into an empty volume, and serves its files.
DATABASE = "[ -e /data/table ] || /busybox cat /proc/sys/kernel/random/uuid >/data/table; exec /busybox httpd -f -h /"


def job_image() -> bytes:
    """Return a stand-in for rancher/klipper-helm with the real Helm. Raises NotBuilt."""
    files = {"helm": helm_program().read_bytes(), "entry": ENTRY_SCRIPT.encode()}
    return image(JOB_IMAGE, files, Entrypoint=["/busybox", "sh", "/entry"], User="1000")


def helm_chart(namespace: str, storage_class: str) -> dict[str, Any]:
    """Return the HelmChart ``db``, which installs the chart into ``namespace``."""
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    files = {
        "Chart.yaml": "apiVersion: v2\nname: db\nversion: 1.0.0\n",
        "templates/secret.yaml": SECRET,
        "templates/claim.yaml": _manifest("v1", "PersistentVolumeClaim", claim | {"storageClassName": storage_class}),
        "templates/deployment.yaml": _manifest("apps/v1", "Deployment", _deployment()),
    }
    content = gzip.compress(archive({f"db/{name}": text.encode() for name, text in files.items()}))
    spec = {"targetNamespace": namespace, "chartContent": b64encode(content).decode()}
    return {"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": {"name": "db"}, "spec": spec}


def _manifest(api_version: str, kind: str, spec: dict[str, Any]) -> str:
    return json.dumps({"apiVersion": api_version, "kind": kind, "metadata": {"name": "db"}, "spec": spec}, indent=1)


def _deployment() -> dict[str, Any]:
    volumes = {"data": {"persistentVolumeClaim": {"claimName": "db"}}, "secret": {"secret": {"secretName": "db"}}}
    container = {
        "name": "db",
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "command": ["/busybox", "sh", "-c", DATABASE],
    }
    container["volumeMounts"] = [{"name": name, "mountPath": f"/{name}"} for name in volumes]
    pod = {"containers": [container], "terminationGracePeriodSeconds": 1}
    pod["volumes"] = [{"name": name} | source for name, source in volumes.items()]
    return {
        "selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": pod},
    }
