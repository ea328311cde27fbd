"""Generation of the idempotency keys for one connection's writes.

A key has the form ``VERSION:seq:CLIENT:NUMBER``: a version of the database, a random client ID, and
a sequence number. For each version and client ID, servers store only the record of the latest
number, and refuse lower numbers. See "Idempotency keys" in sql/service/DESIGN.md.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from uuid import uuid4

from dqlite_py.sql.session.exceptions import Error, OperationalError, OutcomeUnknown

# Servers refuse a key whose version is older than the records that they still have.
MAX_VERSION_AGE_S = 20.0
CLIENT_ID_LIFETIME_VERSIONS = 100_000  # 50,000 log entries, half the lifetime of a record


class IdempotencyKeyGenerator:
    """A generator of idempotency keys for one connection, whose writes are sent one at a time."""

    def __init__(self) -> None:
        self.latest_key = ""  # the key of the latest write request or transaction
        self.abandoned_key = ""  # the key of a write with an unknown outcome, possibly in flight
        self._version = 0  # the newest version of the database that a server has reported
        self._version_s = float("-inf")  # when a server last reported a version
        self._prefix = ""
        self._prefix_version = self._number = self._process_id = 0

    @property
    def is_database_version_stale(self) -> bool:
        """Whether the last known version of the database is too old to put into a new idempotency
        key.

        If so, the caller must fetch the current version and pass it to ``observe_version``.
        """
        return time.monotonic() - self._version_s > MAX_VERSION_AGE_S

    def observe_database_version(self, version: int) -> None:
        """Record a version of the database that a server has just reported."""
        self._version = max(self._version, version)
        self._version_s = time.monotonic()

    def next_key(self) -> str:
        """Return the next idempotency key. A forked process gets a client ID of its own."""
        is_old = self._version - self._prefix_version > CLIENT_ID_LIFETIME_VERSIONS
        if is_old or self._process_id != os.getpid():
            self._prefix = f"{self._version}:seq:{uuid4().hex}:"
            self._prefix_version, self._process_id = self._version, os.getpid()
        self._number += 1
        self.latest_key = f"{self._prefix}{self._number:016x}"
        return self.latest_key

    @contextmanager
    def remember_key_if_outcome_unknown(self, key: str) -> Iterator[None]:
        """Remember a write's idempotency key if the ``with`` block ends with an unknown outcome.

        The block sends the write. If it raises OutcomeUnknown or is interrupted, the key is stored
        in ``abandoned_key``.
        """
        try:
            yield
        except BaseException as error:
            if isinstance(error, OutcomeUnknown) or not isinstance(error, Error):
                self.abandoned_key = key
            raise

    def renew_client_id(self) -> None:
        """Make the next idempotency key use a new client ID and a freshly fetched version of the
        database.
        """
        self._process_id, self._version_s = 0, float("-inf")


def earlier_write_in_flight_error(error: Error) -> OperationalError:
    """Return the error for a write that the driver has refused to send, to keep writes in order.

    An earlier write has an unknown outcome, and the driver has failed to cancel it. That earlier
    write could still have taken effect after the new one.
    """
    return OperationalError(
        f"the statement was not run, because an earlier, interrupted write may still be in flight: {error}",
        error.sqlite_errorcode,
        error.sqlite_errorname,
    )
