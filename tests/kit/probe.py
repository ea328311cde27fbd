"""What tests see of a replica from inside: the one place that knows where it lies."""

from __future__ import annotations

from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode
from dqlite_py.replica.assembly import Parts
from dqlite_py.replica.catalog import Catalog
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.peer_port import PeerPort
from dqlite_py.replica.pipeline import Pipeline
from dqlite_py.replica.snapshot_receiver import SnapshotSink
from dqlite_py.replica.snapshots import SnapshotSource


class Probe:
    """A replica whose parts can be looked at, and some of them replaced, while it runs."""

    parts: Parts

    # --- the log ----------------------------------------------------------------------------
    @property
    def raw(self) -> RawNode:
        """The Raft core."""
        return self.parts.raw

    @property
    def driver(self) -> Driver:
        """What drives the core."""
        return self.parts.driver

    @property
    def log(self) -> RaftStorage:
        """The log on disk."""
        return self.parts.storage

    @property
    def last_index(self) -> int:
        """The last entry that the core knows."""
        return self.parts.raw.last_index

    @property
    def commit_index(self) -> int:
        """The last entry that the core knows to be committed."""
        return self.parts.raw.commit

    @property
    def first_index(self) -> int:
        """Where the log begins on disk."""
        return self.parts.storage.first_index()

    @property
    def trims(self) -> int:
        """How often the log's beginning was dropped."""
        return self.parts.changes.trims

    def match_of(self, number: int) -> int:
        """Return the last entry that member ``number`` has acknowledged to this leader."""
        return self.parts.raw.progress[number].match

    # --- databases --------------------------------------------------------------------------
    @property
    def hosted(self) -> list[HostedDatabase]:
        """All databases, the primary first."""
        return self.parts.databases.hosted

    @property
    def primary(self) -> HostedDatabase | None:
        """The primary database, once it is open."""
        return self.parts.databases.primary

    def database(self, name: str) -> HostedDatabase | None:
        """Return the database of this name, if there is one."""
        return self.parts.databases.named(name)

    @property
    def dropped(self) -> list[HostedDatabase]:
        """Databases that are dropped and not closed yet."""
        return self.parts.databases._leaving

    @property
    def has_replayed(self) -> bool:
        """Whether all that was committed at its start is in place, so that SQL may run."""
        return self.parts.changes.replayed

    @property
    def has_room(self) -> bool:
        """Whether the virtual WALs are below the hard limit."""
        return self.parts.databases.room.is_set()

    @property
    def checkpoints(self) -> int:
        """How many checkpoints were completed."""
        return self.parts.checkpointer.completed

    @property
    def wal_bytes(self) -> int:
        """Memory held by all virtual WALs."""
        return self.parts.databases.wal_bytes

    @property
    def generation(self) -> int:
        """Which generation of database files is in force."""
        return self.parts.databases.generation

    @property
    def leadership(self) -> Leadership:
        """When this member executes."""
        return self.parts.leadership

    @property
    def pipeline(self) -> Pipeline:
        """What writes to the primary database on a leader."""
        pipeline = self.parts.leadership.pipeline
        assert pipeline is not None
        return pipeline

    # --- snapshots --------------------------------------------------------------------------
    @property
    def snapshots(self) -> SnapshotSource:
        """Makes and sends snapshots."""
        return self.parts.snapshots

    @property
    def sink(self) -> SnapshotSink:
        """Receives snapshots."""
        return self.parts.sink

    @property
    def snapshots_received(self) -> int:
        """How many have come here and were whole."""
        return self.parts.sink.received

    def want_snapshot(self) -> None:
        """Have one staged, as a core does for a member that is too far behind."""
        self.parts.checkpointer.snapshot_wanted.set()

    # --- members ----------------------------------------------------------------------------
    @property
    def is_removed(self) -> bool:
        """Whether it knows that it was removed from the cluster."""
        return self.parts.changes.removed_here.is_set()

    @property
    def catalog(self) -> Catalog:
        """Members and databases as applied here."""
        return self.parts.history.latest.catalog

    @property
    def peers(self) -> PeerPort:
        """Takes what other members send."""
        return self.parts.peers

    @property
    def transport(self) -> PeerTransport:
        """Connects to the other members."""
        return self.parts.transport
