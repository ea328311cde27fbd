"""The tables on which a write depends."""

from __future__ import annotations

from dqlite_py.pb import sql_pb2


class ReadSet:
    """The tables that a connection read before its transaction began.

    Each table is stored with the version that the database had when the table was read. The leader
    uses these versions to detect conflicts.
    """

    def __init__(self, all_tables_at: int | None = None) -> None:
        """Create an empty set, or one that has read all tables at the version ``all_tables_at``."""
        # By table; the empty name stands for all tables.
        self._versions: dict[str, int] = {} if all_tables_at is None else {"": all_tables_at}

    def add(self, response: sql_pb2.QueryResponse, current_at: int = 0) -> None:
        """Record the tables that a query has read. See ``update`` for ``current_at``.

        If the response does not report these tables, the query counts as having read all tables.
        A query without a table may still depend on the schema, through a view.
        """
        names = (response.tables.names or ("sqlite_schema",)) if response.HasField("tables") else ("",)
        for name in names:
            self._add(name, max(response.version, current_at))

    def update(self, other: ReadSet, current_at: int = 0) -> None:
        """Record the reads of ``other``. Writes up to the version ``current_at`` do not conflict with them."""
        for name, version in other._versions.items():
            self._add(name, max(version, current_at))

    def replace(self, other: ReadSet) -> None:
        """Take the reads of ``other`` in place of these."""
        self._versions = dict(other._versions)

    def _add(self, name: str, version: int) -> None:
        # A later read can see an older version, on a member that lags.
        self._versions[name] = min(version, self._versions.get(name, version))

    def __bool__(self) -> bool:
        return bool(self._versions)

    def advance_to(self, version: int) -> None:
        """Record that none of the tables has been written up to ``version``."""
        self._versions = dict.fromkeys(self._versions, version)

    def to_messages(self) -> list[sql_pb2.Read]:
        """Encode the tables and versions as protobuf messages, so that the leader can check them
        for later writes.
        """
        return [
            sql_pb2.Read(version=version, tables=[name] if name else ()) for name, version in self._versions.items()
        ]

    def all_reads_saw_version(self, version: int) -> bool:
        """Return whether all recorded reads saw the database at ``version``.

        If ``version`` is the current version, this means that nothing has been written since the
        reads.
        """
        return all(version == read for read in self._versions.values())
