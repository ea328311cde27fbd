"""The files of a backup destination, as the test sees them from outside the site."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.bucket import BUCKET


@dataclass(frozen=True)
class Directory:
    """A directory on a machine's disk or on the share. ``label`` names it in findings."""

    label: str
    path: Path

    def names(self) -> set[str]:
        return {file.name for file in self.path.glob("*")}

    def write_times(self) -> dict[str, float]:
        """Return the Unix time of each file's last write. Raises FileNotFoundError."""
        return {name: (self.path / name).stat().st_mtime for name in self.names()}

    def read(self, name: str) -> bytes:
        """Raises FileNotFoundError."""
        return (self.path / name).read_bytes()

    def write(self, name: str, content: bytes) -> None:
        self.path.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_bytes(content)

    def delete(self, name: str) -> None:
        (self.path / name).unlink(missing_ok=True)


@dataclass(frozen=True)
class Prefix:
    """The objects below the URL ``label``."""

    label: str
    client: Any

    def _key(self, name: str) -> str:
        return f"{self.label.removeprefix(f's3://{BUCKET}/')}/{name}"

    def names(self) -> set[str]:
        return set(self.write_times())

    def write_times(self) -> dict[str, float]:
        """Return the Unix time of each object's last write."""
        pages = self.client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=self._key(""))
        objects = (one for page in pages for one in page.get("Contents", ()))
        return {one["Key"].rpartition("/")[2]: one["LastModified"].timestamp() for one in objects}

    def read(self, name: str) -> bytes:
        """Raises FileNotFoundError."""
        try:
            return self.client.get_object(Bucket=BUCKET, Key=self._key(name))["Body"].read()
        except self.client.exceptions.NoSuchKey:
            raise FileNotFoundError(name) from None

    def write(self, name: str, content: bytes) -> None:
        self.client.put_object(Bucket=BUCKET, Key=self._key(name), Body=content)

    def delete(self, name: str) -> None:
        self.client.delete_object(Bucket=BUCKET, Key=self._key(name))


Store = Directory | Prefix


def read_all(store: Store) -> dict[str, bytes] | None:
    """Return all complete files, or None if one was deleted meanwhile."""
    try:
        return {name: store.read(name) for name in store.names() if not name.endswith(".part")}
    except FileNotFoundError:
        return None
