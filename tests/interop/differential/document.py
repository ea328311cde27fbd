"""``python -m tests.interop.differential.document``: print all known differences from etcd."""

from __future__ import annotations

from tests.interop.conformance.etcdctl_commands import NOT_COMPARED as NOT_COMPARED_COMMANDS
from tests.interop.differential.accepted import ACCEPTED
from tests.interop.differential.accepted_types import AcceptedDifference
from tests.interop.differential.methods import METHODS, NOT_COMPARED
from tests.interop.differential.responses import SINCE_3_6, TYPE_ONLY_FIELDS

HEAD = """# Differences from etcd

This list is generated from the tables that the comparison uses (in `tests/interop/differential`).
docs/etcd-compatibility.md describes the differences that matter to users. `make diff` sends the same random
sequences of all calls to three members of this server and to a real etcd: 3.5.1 from a Python
package, and 3.7.3 built from its Go modules. It fails on any difference that is not in this list.
A test reproduces each entry (`tests/interop/differential/cases`), so an entry that is no longer true also
fails. Where the two etcd versions differ, this server follows the newer one, unless that would
break clients of the older one. It reports its version as etcd 3.6.
"""

NOT_EQUAL = """
## Values that are not compared exactly

- Cluster IDs, member IDs and Raft terms. Lease IDs that the server chooses are compared by order.
- The split of events into watch responses. Each watcher's events are compared as one list. No
  server may split a revision, or send a header with an earlier revision than its events.
- The order of keys that are equal in the sort target, and which of them a limit removes.
- The remaining TTL of a lease. Only its existence is compared.
- HashKV of stores with lease IDs that the servers chose, because those IDs are hashed too.
- Responses from a member's local state (serializable ranges, leases, hashes, status), which may be
  slightly stale. They are retried for two seconds.
- HashKV of the newest revision after a first compaction at revision 0: 3.7.3 returns the hash of
  an empty store.
- A call on which etcd times out once, but not on a retry. The same applies to Campaign and Lock on
  either server: their deadline is 0.4 s, so a stalled machine may let only one server put its key.
"""

MEMBERS = """
## Members

The fuzzer sends only membership changes that fail. `tests/cluster` tests the successful ones.

### Adding a voter
- etcd: It is a voter immediately. A single server stops writing until the second has started.
- dqlite-py: `member list` and the response show it as a learner. The leader promotes it automatically
  when it has started and caught up.
- Why: The quorum never counts a member that is not running, so adding one never blocks writes.

### Adding several members that have not started
- etcd: Fails with `not enough started members` if there would be too many, and with `unhealthy
  cluster` while a member is down.
- dqlite-py: Up to 32 may be pending. It fails with `unhealthy cluster` only without a quorum.
- Why: They do not count yet. A replacement can be added while the member that it replaces is down.

### --max-learners
- etcd: Limits all learners.
- dqlite-py: Limits only those of `member add --learner`, until their servers have joined.
- Why: The others are promoted automatically, and a joining server should not wait for another.

### Promoting a learner
- etcd: The learner needs 90 % of the leader's log.
- dqlite-py: Within an election timeout, it must reach the end that the log had at the time of the call.
- Why: The last tenth of a long log may take minutes, and writes might have to wait for it.

### Removing a voter
- etcd: Counts the other members that have started.
- dqlite-py: Also counts those that are reachable, and fails with `unhealthy cluster` without a quorum.
- Why: With one of three members down, removing another would lose the quorum.

### A server that joins with a token and never starts
- etcd: There are no tokens. A member that an operator added stays until an operator removes it.
- dqlite-py: The same applies to `member add`. A server that joined with the token is removed if it has
  never served and has been unreachable for 5 minutes.
- Why: No operator knows about it. It does not block other servers in the meantime.

### Cluster IDs
- etcd: Derived from the first members' peer URLs and `--initial-cluster-token`. A cluster that is
  bootstrapped again on the same machines has the same ID.
- dqlite-py: Random for each new cluster.
- Why: IDs are unique, so a server never mistakes another cluster for its own.
"""

ETCDCTL = """
## etcdctl

`tests/interop/conformance/test_etcdctl_matrix.py` runs every command and option of etcdctl 3.5.1 and 3.7.3
against this server and against the matching etcd version. It requires equal exit codes, and equal
output in the formats `simple`, `json`, `fields` and `table`. The comparison ignores IDs, times and
addresses. For `endpoint status`, it also ignores the version, sizes, Raft term and indexes.
`member update` is not run on a learner, because etcd 3.5.1 would turn it into a voter.

These commands are not compared:
"""


def page() -> str:
    """Return the list of differences as a Markdown page."""
    lines = [HEAD, "## Accepted differences\n"]
    for one in ACCEPTED:
        lines += _entry(one)
    lines.append(NOT_EQUAL.rstrip())
    for call, fields in sorted(TYPE_ONLY_FIELDS.items()):
        lines.append(f"- {call}: {_listed(fields)} are server-specific; only the type is compared.")
    for call, fields in sorted(SINCE_3_6.items()):
        lines.append(f"- {call}: {_listed(fields)} were added in etcd 3.6, so they are compared with 3.7.3 only.")
    for call, why in sorted(NOT_COMPARED.items()):
        lines.append(f"- {call} is not compared: {why}.")
    lines += [MEMBERS.rstrip(), ETCDCTL.rstrip()]
    lines += [f"- `{command}` {why}." for command, why in NOT_COMPARED_COMMANDS.items()]
    return "\n".join(lines) + "\n"


def _entry(one: AcceptedDifference) -> list[str]:
    everywhere = len(one.calls) == len(METHODS)
    calls = "all calls" if everywhere else ", ".join(one.calls)
    return [
        f"### {one.name[0].upper()}{one.name[1:]}",
        f"- Calls: {calls}",
        f"- etcd {' and '.join(one.versions)}: {one.etcd}",
        f"- dqlite-py: {one.ours}",
        f"- Why: {one.reason}",
        "",
    ]


def _listed(fields: set[str]) -> str:
    return ", ".join(f"`{name}`" for name in sorted(fields))


if __name__ == "__main__":
    print(page(), end="")
