"""``python -m tests.differential.document``: print all known differences from etcd."""

from __future__ import annotations

from tests.conformance.etcdctl_commands import NOT_COMPARED as NOT_COMPARED_COMMANDS
from tests.differential.accepted import ACCEPTED
from tests.differential.answers import SHOWN_ONLY, SINCE_3_6
from tests.differential.meant import Accepted
from tests.differential.methods import METHODS, NOT_COMPARED

HEAD = """# Where this server differs from etcd

From the tables that the comparison itself uses (`tests/differential/accepted.py`, `answers.py`,
`methods.py`). docs/etcd.md has what users notice. `make diff` asks three
members of this server and a real etcd the same random sequences of all calls: 3.5.1, which can be
had as a Python package, and 3.7.3, which is built of its Go modules. Any difference that is not in
this list fails it. Each entry is met by a test (`tests/differential/cases`), so an entry that has
become untrue fails too. Where the two etcds differ the newer is right, unless clients of the older
would notice. This server presents etcd 3.6.
"""

NOT_EQUAL = """
## What can not be equal
- Cluster ids, member ids, Raft terms; ids of leases that the server chooses (compared by order).
- How events are shared out among watch responses. Compared are each watcher's events as one list;
  no server may split a revision or head a response with an earlier one than its events have.
- The order of elements that are equal in what a range is sorted by, and which of them a limit cuts.
- What is left of a lease, to the second: only whether it is there.
- HashKV of stores whose leases have ids that the servers chose: the ids are hashed too.
- What a member knows of its own (serializable ranges, leases, hashes, status) may be a moment old:
  it is asked again for two seconds.
- HashKV of the newest revision after a store's first compaction, if that was at revision 0: 3.7.3
  answers with the checksum of nothing.
- A call that etcd does not answer in time, and does when the same is asked once more. The same for
  Campaign and Lock on either server: they are given 0.4 s, and a machine that stands still for so
  long lets one of them put its key and the other not.
"""

MEMBERS = """
## Members
The fuzzer asks only for changes of members that are refused; `tests/integration` makes the others
(`test_changes_of_members.py`).

### A voter that is added
- etcd: It is a voter at once. A lone server stops writing until the second one has started.
- Here: `member list` and the answer show it as a learner. The leader makes it a voter by itself
  when it has started and caught up.
- Why: The quorum never counts a member that is not there, and writes go on whatever is added.

### Several members that are added and have not started
- etcd: Refused with `not enough started members` when they would be too many, and with `unhealthy
  cluster` while a member is down.
- Here: Up to 32 may wait. Refused with `unhealthy cluster` only when no majority can be reached.
- Why: They do not count yet. A replacement can be added while the member that it is for is down.

### --max-learners
- etcd: Limits all learners.
- Here: Limits those of `member add --learner`, which stay learners until `member promote`.
- Why: The others become voters by themselves; a server that joins does not wait for another.

### A learner that is promoted
- etcd: It needs 90 % of the leader's log.
- Here: Within an election timeout it has to reach the end that the log has when the call comes.
- Why: The last tenth of a long log may take minutes, and writes could have to wait for it.

### A voter that is removed
- etcd: Counts which of the others have started.
- Here: Counts which of them can be reached too, and refuses with `unhealthy cluster`.
- Why: With one of three down, the removal of another would end the cluster.

### A server that joins with a token and never comes
- etcd: There are no tokens; whom an operator added stays until an operator removes it.
- Here: The same for `member add`. A server that was let in by its token is removed when it has not
  served and gives no sign of life for 5 minutes.
- Why: Nobody else knows of it. It keeps no other server waiting meanwhile.

### Cluster ids
- etcd: Made of the first members' peer URLs and of `--initial-cluster-token`. A cluster that is
  founded once more on the same machines has the old one's id.
- Here: Random for each new cluster.
- Why: No two clusters share one, so no server takes another cluster for its own.
"""

ETCDCTL = """
## etcdctl
`tests/conformance/test_etcdctl_matrix.py` runs every command of etcdctl 3.5.1 and 3.7.3 with every
option it has here and on the etcd of its version, in the forms `simple`, `json`, `fields` and
`table`, and requires equal output and exit codes. Ids, times and addresses are left out, and of
`endpoint status` the version, sizes, Raft term and indexes. `member update` is not asked of a
learner: 3.5.1 forgets then that it is one.
Not compared:
"""


def page() -> str:
    """Return the list of differences as a Markdown page."""
    lines = [HEAD, "## Accepted differences\n"]
    for one in ACCEPTED:
        lines += _entry(one)
    lines.append(NOT_EQUAL.rstrip())
    for call, fields in sorted(SHOWN_ONLY.items()):
        lines.append(
            f"- {call}: {_listed(fields)} are facts of one server; only the type compares."
        )
    for call, fields in sorted(SINCE_3_6.items()):
        lines.append(f"- {call}: {_listed(fields)} came with 3.6: compared with 3.7.3 only.")
    for call, why in sorted(NOT_COMPARED.items()):
        lines.append(f"- {call} is not asked: {why}.")
    lines += [MEMBERS.rstrip(), ETCDCTL.rstrip()]
    lines += [f"- `{command}` {why}." for command, why in NOT_COMPARED_COMMANDS.items()]
    return "\n".join(lines) + "\n"


def _entry(one: Accepted) -> list[str]:
    everywhere = len(one.calls) == len(METHODS)
    calls = "all calls" if everywhere else ", ".join(one.calls)
    return [
        f"### {one.name[0].upper()}{one.name[1:]}",
        f"- Calls: {calls}",
        f"- etcd {' and '.join(one.versions)}: {one.etcd}",
        f"- Here: {one.ours}",
        f"- Why: {one.reason}",
        "",
    ]


def _listed(fields: set[str]) -> str:
    return ", ".join(f"`{name}`" for name in sorted(fields))


if __name__ == "__main__":
    print(page(), end="")
