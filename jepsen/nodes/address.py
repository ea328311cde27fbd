"""The addresses and the directory of one member."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Address:
    """The addresses and the directory of a member.

    The member advertises ``peer_port`` and listens on ``real_peer_port``; they differ only behind a
    proxy. ``namespace`` is the process's network namespace, if it has its own. With ``secure``,
    clients and peers use TLS.
    """

    name: str
    directory: Path
    host: str
    client_port: int
    peer_port: int
    real_peer_port: int
    metrics_port: int
    namespace: str | None = None
    secure: bool = False

    @property
    def client(self) -> str:
        """The address for clients, as host:port."""
        return f"{self.host}:{self.client_port}"

    @property
    def scheme(self) -> str:
        """The scheme of the client and peer URLs."""
        return "https" if self.secure else "http"

    @property
    def client_url(self) -> str:
        """The address for clients, as a URL."""
        return f"{self.scheme}://{self.client}"

    @property
    def peer_url(self) -> str:
        """The advertised peer URL."""
        return f"{self.scheme}://{self.host}:{self.peer_port}"

    @property
    def listen_peer_url(self) -> str:
        """The peer URL on which the member listens."""
        return f"{self.scheme}://{self.host}:{self.real_peer_port}"

    @property
    def data_dir(self) -> Path:
        """The directory that the server keeps its data in."""
        return self.directory / "data"
