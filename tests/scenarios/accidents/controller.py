"""A controller for the kind Bundle, which behaves like k3s's Helm controller, and a provisioner of volumes.

A Bundle has a Secret and a claim in another namespace, so no owner reference links them. The controller deletes
them with the Bundle. If one of them is missing, it creates a new password or an empty claim.
"""

from __future__ import annotations

import secrets
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from typing import Any

from tests.interop.kubernetes.api_client import MERGE, ApiClient, ApiError
from tests.scenarios.accidents import manifests
from tests.scenarios.accidents.manifests import BUNDLED, PASSWORD, PROVISIONED, SHARED_GROUP, Object

POLL_S = 0.5
VOLUMES = "/api/v1/persistentvolumes"
CONFLICTS = (403, 404, 409)  # the namespace is terminating or gone, or another writer was faster


class Controller:
    """Reconciles the whole cluster."""

    def __init__(self, api: ApiClient) -> None:
        self._api, self._lock = api, threading.Lock()
        self._is_stopped = False

    @contextmanager
    def running(self) -> Iterator[None]:
        done = threading.Event()
        thread = threading.Thread(target=self._run, args=(done,))
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Leave the Bundles alone during the block."""
        with self._lock:
            was_stopped, self._is_stopped = self._is_stopped, True
        try:
            yield
        finally:
            self._is_stopped = was_stopped

    def reconcile(self) -> None:
        """Make one pass. Raises ApiError."""
        with self._lock:
            for bundle in () if self._is_stopped else self._api.get(f"/apis/{SHARED_GROUP}/v1/bundles")["items"]:
                (self._uninstall if "deletionTimestamp" in bundle["metadata"] else self._install)(bundle)
            for claim in self._api.get("/api/v1/persistentvolumeclaims")["items"]:
                if not claim["spec"].get("volumeName"):
                    self._provision(claim)

    def _run(self, done: threading.Event) -> None:
        with closing(self._api):
            while not done.wait(POLL_S):
                try:
                    self.reconcile()
                except ApiError as error:  # a member or the API server restarts
                    print(f"the controller retries after {error}"[:200], file=sys.stderr)

    def _call(self, method: str, path: str, *body: Any) -> Object | None:
        try:
            return self._api.call(method, path, *body)
        except ApiError as error:
            if error.status not in CONFLICTS:
                raise
            return None

    def _install(self, bundle: Object) -> None:
        secret = manifests.secret(BUNDLED, PASSWORD + secrets.token_hex(4))
        for path, one in zip(_collections(bundle), (secret, manifests.claim(BUNDLED, PROVISIONED)), strict=True):
            if not self._call("GET", f"{path}/{BUNDLED}"):
                self._call("POST", path, one)

    def _uninstall(self, bundle: Object) -> None:
        metadata = bundle["metadata"]
        if time.time() < datetime.fromisoformat(metadata["deletionTimestamp"]).timestamp() + bundle["spec"]["delay"]:
            return
        remaining = [path for path in _collections(bundle) if self._call("DELETE", f"{path}/{BUNDLED}")]
        if not remaining:
            path = f"/apis/{SHARED_GROUP}/v1/namespaces/{metadata['namespace']}/bundles/{metadata['name']}"
            self._call("PATCH", path, {"metadata": {"finalizers": None}}, MERGE)

    def _provision(self, claim: Object) -> None:
        """Create a volume, unless the application's own one, which is named after its class, may still be bound."""
        metadata, storage_class = claim["metadata"], claim["spec"]["storageClassName"]
        own = self._call("GET", f"{VOLUMES}/{storage_class}")
        if storage_class == PROVISIONED or (own and own["status"]["phase"] == "Released"):
            volume = manifests.volume(f"{PROVISIONED}-{metadata['namespace']}-{metadata['uid']}", storage_class)
            volume["spec"]["claimRef"] = {field: metadata[field] for field in ("namespace", "name", "uid")}
            self._call("POST", VOLUMES, volume)


def _collections(bundle: Object) -> list[str]:
    return [f"/api/v1/namespaces/{bundle['spec']['target']}/{kind}" for kind in ("secrets", "persistentvolumeclaims")]
