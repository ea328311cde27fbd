"""The proxy's child process, which polls the cluster for its members while the local member does not report them."""

from __future__ import annotations

import json
import logging
import select
import sys
from pathlib import Path
from typing import Final

from dqlite_py.cluster.enrollment import STATUS_REQUEST, EnrollmentFailed, EnrollmentFailureReason, send_request
from dqlite_py.cluster.token_rotation import load_current_token, load_former_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError
from dqlite_py.journal.datadir import IDENTITY_FILE
from dqlite_py.system.disk import atomic_write

log = logging.getLogger(__name__)

REFRESH_INTERVAL_S: Final = 2.0


class Members:
    """The client URLs of the cluster, with the local member first, and then the member that last responded.

    The list is cached in a file, because the local member may be down after a reboot. The next
    response of a member replaces it.
    """

    def __init__(self, local_url: str, data_directory: str, cache: Path) -> None:
        self._local_url = local_url
        self._data_directory = data_directory
        self._cache = cache
        self._tokens: list[ClusterToken] = []  # read again when no member accepts them
        self._others: list[str] = []
        try:
            self._others = list(json.loads(cache.read_bytes()))
        except (OSError, TypeError, ValueError) as error:
            log.info("the other members are not known yet: %s", error)

    @property
    def urls(self) -> list[str]:
        """The URLs in the order in which they are tried."""
        return [self._local_url, *self._others]

    def refresh(self) -> None:
        """Fetch the member list from the first member that responds. Blocks. Raises OSError and DqliteError."""
        if not self._tokens:
            stored = (load(self._data_directory) for load in (load_current_token, load_former_token))
            self._tokens = [token for token in stored if token]
        for url in self.urls:
            if (others := self._fetch(url)) is not None:
                # A stranger that has inherited the address of a stopped member also accepts connections.
                self._store(sorted(others, key=lambda other: other != url))
                return
        self._tokens = []

    def _fetch(self, url: str) -> list[str] | None:
        for token in self._tokens:
            try:
                status = send_request(url, token, STATUS_REQUEST)
            except EnrollmentFailed as error:
                if error.failure is EnrollmentFailureReason.WRONG_TOKEN:
                    continue
                return None
            if self._cluster_id() not in (0, status["cluster_id"]):  # two clusters can share a token
                return None
            own_id = status["member_id"] if url == self._local_url else None
            # A learner, such as a read replica, accepts connections but refuses k3s's calls.
            others = [one for one in status["members"] if one["id"] != own_id and not one.get("is_learner")]
            urls = [one for member in others for one in member["client_urls"]]
            return [one for one in urls if one.startswith("https://")] if status["members"] else None
        return None

    def _cluster_id(self) -> int:
        """Return the id of the local member's cluster; 0 while it has no data."""
        try:
            return int(json.loads(Path(self._data_directory, IDENTITY_FILE).read_bytes())["cluster_id"], 16)
        except (OSError, ValueError, LookupError, TypeError):
            return 0

    def _store(self, others: list[str]) -> None:
        if others != self._others:
            self._others = others
            log.info("the other members are now: %s", ", ".join(others) or "none")
            with atomic_write(str(self._cache), f"{self._cache}.new") as file:
                file.write(json.dumps(others).encode())


def poll_members(local_url: str, data_directory: str, cache: str) -> None:
    """Keep the cache file current until the standard input closes, as it does when the proxy exits."""
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    members = Members(local_url, data_directory, Path(cache))
    while True:
        try:
            members.refresh()
        except (OSError, DqliteError) as error:
            log.warning("cannot update the member list: %s", error)
        if select.select([sys.stdin], [], [], REFRESH_INTERVAL_S)[0]:
            return
