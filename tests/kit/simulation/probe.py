"""Test access to a replica's internals. Only this module knows where they are."""

from __future__ import annotations

from dqlite_py.raft import RawNode
from dqlite_py.replica.assembly import ReplicaComponents
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.copy.snapshot_receiver import SnapshotReceiver
from dqlite_py.replica.copy.snapshot_sender import SnapshotSender
from dqlite_py.replica.copy.snapshot_transfer import SnapshotTransfer
from dqlite_py.replica.copy.stage import Stage
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.network.peer_events import PeerEventHandler
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.write.leadership import Leadership
from dqlite_py.replica.write.pipeline import WritePipeline


class Probe:
    """Exposes the components of a running replica, so that tests can inspect or replace them."""

    parts: ReplicaComponents

    # --- the log ----------------------------------------------------------------------------
    @property
    def raw(self) -> RawNode:
        """The Raft core."""
        return self.parts.raft

    @property
    def driver(self) -> RaftDriver:
        """The driver of the Raft core."""
        return self.parts.driver

    @property
    def log(self) -> RaftStorage:
        """The log on disk."""
        return self.parts.storage

    @property
    def last_index(self) -> int:
        """The index of the last entry in the Raft core."""
        return self.parts.raft.last_index

    @property
    def commit_index(self) -> int:
        """The commit index of the Raft core."""
        return self.parts.raft.commit

    @property
    def first_index(self) -> int:
        """The index of the first entry on disk."""
        return self.parts.storage.first_index()

    @property
    def trims(self) -> int:
        """How often the log has been trimmed."""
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
        """Whether the log has been replayed after the start, so that SQL may run."""
        return self.parts.state_changes.has_replayed

    @property
    def has_room(self) -> bool:
        """Whether the virtual WALs are below the hard limit."""
        return self.parts.databases.wal_capacity.is_set()

    @property
    def checkpoints(self) -> int:
        """The number of completed checkpoints."""
        return self.parts.checkpointer.completed_count

    @property
    def wal_bytes(self) -> int:
        """Memory held by all virtual WALs."""
        return self.parts.databases.wal_bytes

    @property
    def generation(self) -> int:
        """The current generation of the database files."""
        return self.parts.databases.generation

    @property
    def leadership(self) -> Leadership:
        """The component that starts and stops the write pipelines as leadership changes."""
        return self.parts.leadership

    @property
    def pipeline(self) -> WritePipeline:
        """The write pipeline of the primary database on a leader."""
        pipeline = self.parts.leadership.primary_pipeline
        assert pipeline is not None
        return pipeline

    # --- snapshots --------------------------------------------------------------------------
    @property
    def snapshots(self) -> SnapshotSender:
        """The component that creates and sends snapshots."""
        return self.parts.snapshot_sender

    @property
    def sink(self) -> SnapshotReceiver:
        """The component that receives snapshots."""
        return self.parts.snapshot_receiver

    @property
    def snapshots_received(self) -> int:
        """The number of snapshots received completely."""
        return self.parts.counters.snapshots_received.total()

    @property
    def stage(self) -> Stage | None:
        """The stage, if it is ready to be sent."""
        use = self.snapshots._use
        return use.stage if use is not None and use.is_usable else None

    async def send_stage(self, stage: Stage, to: int) -> None:
        """Send the files of a stage, without the Raft message that would install them."""
        await SnapshotTransfer(self.parts.env, self.parts.transport, stage, to).run()

    def want_snapshot(self) -> None:
        """Request a snapshot, as the Raft core does for a member that is too far behind."""
        self.parts.checkpointer.snapshot_wanted.set()

    # --- members ----------------------------------------------------------------------------
    @property
    def is_removed(self) -> bool:
        """Whether this member knows that it was removed from the cluster."""
        return self.parts.state_changes.self_removed.is_set()

    @property
    def catalog(self) -> Catalog:
        """Members and databases as applied here."""
        return self.parts.catalog_history.latest.catalog

    @property
    def peers(self) -> PeerEventHandler:
        """The handler of messages and calls from other members."""
        return self.parts.peer_events

    @property
    def transport(self) -> PeerTransport:
        """The transport to the other members."""
        return self.parts.transport

    def keep_role(self) -> None:
        """Stop the timers by which the member would campaign or give up leadership, as if it were paused."""
        self.parts.driver.tick = self.parts._sick_leader_handoff.transfer_if_sick = lambda: None  # type: ignore[method-assign]

    def release_role(self) -> None:
        """Undo ``keep_role``, if it is in effect."""
        vars(self.parts.driver).pop("tick", None)
        vars(self.parts._sick_leader_handoff).pop("transfer_if_sick", None)
