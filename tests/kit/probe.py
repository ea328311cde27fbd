"""What tests see of a replica from inside: the one place that knows where it lies."""

from __future__ import annotations

from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode
from dqlite_py.replica.assembly import ReplicaComponents
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.copy.snapshot_receiver import SnapshotReceiver
from dqlite_py.replica.copy.snapshot_sender import SnapshotSender
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.network.peer_events import PeerEventHandler
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.write.leadership import Leadership
from dqlite_py.replica.write.pipeline import WritePipeline


class Probe:
    """A replica whose parts can be looked at, and some of them replaced, while it runs."""

    parts: ReplicaComponents

    # --- the log ----------------------------------------------------------------------------
    @property
    def raw(self) -> RawNode:
        """The Raft core."""
        return self.parts.raft

    @property
    def driver(self) -> RaftDriver:
        """What drives the core."""
        return self.parts.driver

    @property
    def log(self) -> RaftStorage:
        """The log on disk."""
        return self.parts.storage

    @property
    def last_index(self) -> int:
        """The last entry that the core knows."""
        return self.parts.raft.last_index

    @property
    def commit_index(self) -> int:
        """The last entry that the core knows to be committed."""
        return self.parts.raft.commit

    @property
    def first_index(self) -> int:
        """Where the log begins on disk."""
        return self.parts.storage.first_index()

    @property
    def trims(self) -> int:
        """How often the log's beginning was dropped."""
        return self.parts.state_changes.trim_count

    def match_of(self, number: int) -> int:
        """Return the last entry that member ``number`` has acknowledged to this leader."""
        return self.parts.raft.progress[number].match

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
        return self.parts.databases.find_by_name(name)

    @property
    def dropped(self) -> list[HostedDatabase]:
        """Databases that are dropped and not closed yet."""
        return self.parts.databases._dropped

    @property
    def has_replayed(self) -> bool:
        """Whether all that was committed at its start is in place, so that SQL may run."""
        return self.parts.state_changes.has_replayed

    @property
    def has_room(self) -> bool:
        """Whether the virtual WALs are below the hard limit."""
        return self.parts.databases.wal_capacity.is_set()

    @property
    def checkpoints(self) -> int:
        """How many checkpoints were completed."""
        return self.parts.checkpointer.completed_count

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
    def pipeline(self) -> WritePipeline:
        """What writes to the primary database on a leader."""
        pipeline = self.parts.leadership.primary_pipeline
        assert pipeline is not None
        return pipeline

    # --- snapshots --------------------------------------------------------------------------
    @property
    def snapshots(self) -> SnapshotSender:
        """Makes and sends snapshots."""
        return self.parts.snapshot_sender

    @property
    def sink(self) -> SnapshotReceiver:
        """Receives snapshots."""
        return self.parts.snapshot_receiver

    @property
    def snapshots_received(self) -> int:
        """How many have come here and were whole."""
        return self.parts.snapshot_receiver.received_count

    def want_snapshot(self) -> None:
        """Have one staged, as a core does for a member that is too far behind."""
        self.parts.checkpointer.snapshot_wanted.set()

    # --- members ----------------------------------------------------------------------------
    @property
    def is_removed(self) -> bool:
        """Whether it knows that it was removed from the cluster."""
        return self.parts.state_changes.self_removed.is_set()

    @property
    def catalog(self) -> Catalog:
        """Members and databases as applied here."""
        return self.parts.catalog_history.latest.catalog

    @property
    def peers(self) -> PeerEventHandler:
        """Takes what other members send."""
        return self.parts.peer_events

    @property
    def transport(self) -> PeerTransport:
        """Connects to the other members."""
        return self.parts.transport
