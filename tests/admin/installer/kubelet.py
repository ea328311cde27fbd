"""The part of a kubelet that the chart's pods need, with podman as the container runtime.

It runs the pods that a real scheduler has assigned, with the commands, variables, volumes, security
context and probes that the API server has for them. Each pod gets a new address. A shared
``/etc/hosts`` stands in for the cluster's DNS, in which a client Service has one of its ready pods.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import threading
import time
from base64 import b64decode
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.slow_links import LinkEnd
from tests.admin.installer.podman import Podman
from tests.docs.control_plane import URL

SYNC_INTERVAL_S = 1.0
PODS = "/api/v1/namespaces/default/pods"


def curl(network: str, *words: str, body: str = "") -> subprocess.CompletedProcess[str]:
    """Run curl in a network namespace. An HTTP error makes it fail."""
    command = ["ip", "netns", "exec", network, "curl", "--silent", "--fail-with-body", "--noproxy", "*", *words]
    return subprocess.run(command, input=body, capture_output=True, text=True, check=False)


class Api:
    """The API server of ``tests.docs.control_plane``, as seen from a network namespace."""

    def __init__(self, network: str) -> None:
        self.network = network

    def request(self, path: str, method: str = "GET", body: Any = None) -> Any:
        """Return the response to a request, or None if the object does not exist."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        words = ["--insecure", "--request", method, "--header", "Authorization: Bearer secret"]
        if body is not None:
            words += ["--header", f"Content-Type: application/{kind}", "--data-binary", "@-"]
        done = curl(self.network, *words, URL + path, body=json.dumps(body))
        response = json.loads(done.stdout)
        if done.returncode and response["code"] in (404, 409):  # 409: a new pod has taken the name
            return None
        assert done.returncode == 0, response
        return response

    def data(self, kind: str, name: str) -> dict[str, str]:
        """Return the content of a Secret or ConfigMap. Raises MissingObject."""
        found = self.request(f"/api/v1/namespaces/default/{kind}/{name}")
        if found is None:
            raise MissingObject(name)
        return {key: b64decode(value).decode() if kind == "secrets" else value for key, value in found["data"].items()}


class MissingObject(Exception):
    """A pod refers to an object that does not exist yet, so its start is retried."""


def expand(text: str, variables: dict[str, str]) -> str:
    """Replace ``$(NAME)`` and ``$$`` as a kubelet does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text)


@dataclass
class RunningPod:
    """A pod that has an address."""

    manifest: Any
    end: LinkEnd
    starts: int = 0
    status: Any = None  # as last reported

    @property
    def name(self) -> str:
        return str(self.manifest["metadata"]["name"])

    @property
    def uid(self) -> str:
        """The pod's id, which is also the name of its container."""
        return str(self.manifest["metadata"]["uid"])

    @property
    def labels(self) -> dict[str, str]:
        return dict(self.manifest["metadata"]["labels"])

    @property
    def container(self) -> Any:
        (only,) = self.manifest["spec"]["containers"]
        return only

    @property
    def is_ready(self) -> bool:
        return self.status is not None and self.status["conditions"][0]["status"] == "True"


class Kubelet:
    """Runs the pods of all nodes on the addresses ``ends``. Logs and volumes are kept in ``folder``."""

    def __init__(self, api: Api, podman: Podman, ends: Sequence[LinkEnd], folder: Path) -> None:
        self._api, self._podman, self._folder = api, podman, folder
        self._free = deque(ends)
        self._pods: dict[str, RunningPod] = {}
        self._failure: BaseException | None = None
        self.lock = threading.Lock()  # while a test holds it, no container is started or restarted
        self.hosts = folder / "hosts"
        folder.mkdir()
        self.hosts.touch(0o644)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run pods in a thread. On exit, remove their containers; after a failure, print their logs."""
        stop = threading.Event()
        thread = threading.Thread(target=self._run, args=(stop,))
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            for pod in self._pods.values():
                self._remove_container(pod)
            for log in sorted(self._folder.glob("*.log")):
                print(f"--- {log.name}\n{log.read_text()[-5000:]}")  # pytest shows it only after a failure

    def pod(self, name: str) -> RunningPod | None:
        """Return the pod with this name. Raises the error that has stopped this kubelet, if any."""
        if self._failure is not None:
            raise self._failure
        return next((one for one in list(self._pods.values()) if one.name == name), None)

    def passes(self, pod: RunningPod, probe: str) -> bool:
        """Return whether a probe of the pod's container succeeds."""
        settings = pod.container[probe]
        (port,) = (one for one in pod.container["ports"] if one["name"] == settings["httpGet"]["port"])
        url = f"http://{pod.end.address}:{port['containerPort']}{settings['httpGet']['path']}"
        return curl(self._api.network, "--max-time", str(settings["timeoutSeconds"]), url).returncode == 0

    def _run(self, stop: threading.Event) -> None:
        try:
            while not stop.wait(SYNC_INTERVAL_S):
                with self.lock:
                    self._sync()
        except BaseException as error:
            self._failure = error

    def _sync(self) -> None:
        listed = {one["metadata"]["uid"]: one for one in self._api.request(PODS)["items"] if "nodeName" in one["spec"]}
        for uid in self._pods.keys() - listed.keys():
            self._stop(self._pods[uid])
        for uid, manifest in listed.items():
            if "deletionTimestamp" in manifest["metadata"]:
                if uid in self._pods:
                    self._stop(self._pods[uid])
                now = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
                self._api.request(f"{PODS}/{manifest['metadata']['name']}", "DELETE", now)
            elif uid not in self._pods:
                self._pods[uid] = RunningPod(manifest, self._free.popleft())
        self._write_hosts()
        states = {one["Names"][0]: one for one in json.loads(self._podman.output("ps", "--all", "--format=json"))}
        for pod in self._pods.values():
            self._sync_pod(pod, states.get(pod.uid))

    def _sync_pod(self, pod: RunningPod, state: Any) -> None:
        if state is not None and state["State"] == "running":
            self._report(pod, "Running", "readinessProbe" not in pod.container or self.passes(pod, "readinessProbe"))
        elif state is not None and pod.manifest["spec"]["restartPolicy"] == "Never":
            self._report(pod, "Failed" if state["ExitCode"] else "Succeeded", is_ready=False)
        else:
            self._report(pod, "Pending" if state is None else "Running", is_ready=False)
            self._remove_container(pod)
            try:
                self._podman.start(pod.uid, pod.end.space, *self._run_arguments(pod))
            except MissingObject:
                return
            pod.starts += 1

    def _report(self, pod: RunningPod, phase: str, is_ready: bool) -> None:
        status = {"phase": phase, "podIP": pod.end.address, "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        if status != pod.status:
            since = {"lastTransitionTime": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
            dated = {**status, "conditions": [{"type": "Ready", "status": str(is_ready), **since}]}
            self._api.request(f"{PODS}/{pod.name}/status", "PATCH", {"status": dated})
            pod.status = status

    def _stop(self, pod: RunningPod) -> None:
        self._podman.output(
            "stop", "--ignore", f"--time={pod.manifest['spec']['terminationGracePeriodSeconds']}", pod.uid
        )
        self._remove_container(pod)
        shutil.rmtree(self._folder / pod.uid, ignore_errors=True)
        self._free.append(self._pods.pop(pod.uid).end)

    def _remove_container(self, pod: RunningPod) -> None:
        if pod.starts:
            with (self._folder / f"{pod.name}.log").open("a") as log:
                log.write(self._podman.logs(pod.uid))
            self._podman.output("rm", "--ignore", "--force", "--volumes", "--time=0", pod.uid)

    def _write_hosts(self) -> None:
        lines = ["127.0.0.1 localhost"]
        for service in self._api.request("/api/v1/namespaces/default/services")["items"]:
            name, spec = service["metadata"]["name"], service["spec"]
            if "selector" not in spec:
                continue
            pods = [one for one in self._pods.values() if spec["selector"].items() <= one.labels.items()]
            if spec["clusterIP"] != "None":  # one address, because c-ares merges the lines that share a name
                lines += [f"{one.end.address} {name} {name}.default.svc" for one in pods if one.is_ready][:1]
            elif spec.get("publishNotReadyAddresses"):
                named = [one for one in pods if one.manifest["spec"].get("subdomain") == name]
                lines += [f"{one.end.address} {one.name}.{name} {one.name}.{name}.default.svc" for one in named]
        with self.hosts.open("r+") as file:  # in place, because containers have mounted it
            file.write("\n".join([*lines, ""]).ljust(8192, "\n"))

    def _run_arguments(self, pod: RunningPod) -> list[str]:
        container, user = pod.container, pod.manifest["spec"]["securityContext"]
        rules, variables = container["securityContext"], self._variables(pod)
        volumes = {one["name"]: one for one in pod.manifest["spec"]["volumes"]}
        words = [f"--user={user['runAsUser']}:{user['runAsGroup']}", f"--group-add={user['fsGroup']}"]
        words += [f"--read-only={rules['readOnlyRootFilesystem']}", "--read-only-tmpfs=false", "--image-volume=ignore"]
        words += [f"--cap-drop={name}" for name in rules["capabilities"]["drop"]]
        words += [] if rules["allowPrivilegeEscalation"] else ["--security-opt=no-new-privileges"]
        words += ["--no-hosts", f"--volume={self.hosts}:/etc/hosts:ro"]
        words += [f"--env={name}={value}" for name, value in variables.items()]
        for mount in container["volumeMounts"]:
            directory = self._volume(pod, volumes[mount["name"]], user["fsGroup"])
            words.append(f"--volume={directory}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}")
        if "command" in container:
            words.append(f"--entrypoint={json.dumps([expand(one, variables) for one in container['command']])}")
        return [*words, container["image"], *(expand(one, variables) for one in container.get("args", ()))]

    def _variables(self, pod: RunningPod) -> dict[str, str]:
        variables: dict[str, str] = {}
        for source in pod.container.get("envFrom", ()):
            variables |= self._api.data("secrets", source["secretRef"]["name"])
        for variable in pod.container["env"]:
            match variable:
                case {"value": text}:
                    value = expand(text, variables)
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    value = pod.name
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    value = self._api.data("secrets", name)[key]
                case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                    value = self._api.data("configmaps", name)[key]
                case _:
                    raise AssertionError(f"an unsupported kind of variable: {variable}")
            variables[variable["name"]] = value
        return variables

    def _volume(self, pod: RunningPod, volume: Any, group: int) -> Path:
        """Return the directory of a volume, which belongs to root and the pod's ``fsGroup``."""
        directory: Path = self._folder / pod.uid / volume["name"]
        if claim := volume.get("persistentVolumeClaim"):
            bound = self._api.request(f"/api/v1/namespaces/default/persistentvolumeclaims/{claim['claimName']}")
            directory = self._folder / bound["spec"]["volumeName"]
        else:
            assert "secret" in volume or "emptyDir" in volume, f"an unsupported kind of volume: {volume}"
        directory.mkdir(parents=True, exist_ok=True)
        os.chown(directory, 0, group)
        directory.chmod(0o2775)
        if secret := volume.get("secret"):
            content = self._api.data("secrets", secret["secretName"])
            for item in secret.get("items") or [{"key": key, "path": key} for key in content]:
                (directory / item["path"]).write_text(content[item["key"]])
                (directory / item["path"]).chmod(secret["defaultMode"])
        return directory
