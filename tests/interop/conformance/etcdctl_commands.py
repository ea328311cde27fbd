"""The etcdctl commands that are run against both servers: all commands with all their options.

Variables stand for values that differ between the servers:

- ``$LEASE`` is the lease that the topic has granted, and ``$LEARNER`` the member that it has added.
- ``$FOLLOWER`` is a member other than the leader, and ``$PEER`` is its peer URL.
- ``$REV`` is the current revision, and ``$START`` the first revision of the topic.
- ``$FILE`` is a file, and ``$FORM`` the output format.
"""

from __future__ import annotations

from dataclasses import dataclass

from harness.products import NEWER_ETCD, VERSIONS, EtcdVersion

FORMS = ("simple", "json", "fields", "table")


@dataclass(frozen=True)
class EtcdctlCommand:
    """One etcdctl command line, with its standard input.

    ``until`` is the output, possibly in base64, at which to stop a command that never ends. ``at``
    selects the endpoint: the ``next`` member, the ``leader`` or ``all``. ``unordered`` means that
    the output may be in any order. With ``alarm``, an alarm is raised first. ``versions`` are the
    etcdctl versions that have the command.
    """

    arguments: str
    stdin: str = ""
    until: str = ""
    at: str = "next"
    unordered: bool = False
    alarm: bool = False
    versions: tuple[EtcdVersion, ...] = VERSIONS


KEYS = (
    EtcdctlCommand("put k/1 first"),
    EtcdctlCommand("put k/2", stdin="from the standard input"),
    EtcdctlCommand("put k/2 second --prev-kv"),
    EtcdctlCommand("put k/3 first"),
    EtcdctlCommand("put k/3 --ignore-value"),
    EtcdctlCommand("put k/3 third --ignore-lease"),
    EtcdctlCommand("put other v"),
    EtcdctlCommand("put none --ignore-value"),
    EtcdctlCommand("get k/1"),
    EtcdctlCommand("get absent"),
    EtcdctlCommand("get k/1 k/3"),
    EtcdctlCommand("get k/ --prefix"),
    EtcdctlCommand("get k/ --prefix --limit=2"),
    EtcdctlCommand("get k/ --prefix --keys-only"),
    EtcdctlCommand("get k/ --prefix --count-only"),
    EtcdctlCommand("get k/ --prefix --rev=$START --hex"),
    EtcdctlCommand("get k/ --prefix --order=DESCEND --sort-by=KEY"),
    EtcdctlCommand("get k/ --prefix --order=ASCEND --sort-by=MODIFY --limit=2"),
    EtcdctlCommand("get k/ --prefix --order=DESCEND --sort-by=VERSION --limit=1"),
    EtcdctlCommand("get k/ --prefix --sort-by=VALUE"),
    EtcdctlCommand("get k/ --prefix --sort-by=CREATE"),
    EtcdctlCommand("get k/ --prefix --min-mod-rev=$START --max-mod-rev=999999", versions=(NEWER_ETCD,)),
    EtcdctlCommand("get k/ --prefix --min-create-rev=999999 --max-create-rev=$START", versions=(NEWER_ETCD,)),
    EtcdctlCommand("get k/ --prefix --stream", versions=(NEWER_ETCD,)),
    EtcdctlCommand("get k/ --prefix --stream --limit=2", versions=(NEWER_ETCD,)),
    EtcdctlCommand("get k/ --prefix --stream --count-only", versions=(NEWER_ETCD,)),
    EtcdctlCommand("get k/ --prefix --stream --sort-by=VALUE --order=DESCEND", versions=(NEWER_ETCD,)),
    EtcdctlCommand("get k/2 --from-key"),
    EtcdctlCommand("get k/2 --print-value-only"),
    EtcdctlCommand("get k/1 --consistency=s"),
    EtcdctlCommand("get k/1 --consistency=l"),
    EtcdctlCommand("get k/1 --rev=999999"),
    EtcdctlCommand("txn", stdin='value("k/1") = "first"\n\nput k/1 moved\nget k/1\n\nput k/1 no\n\n'),
    EtcdctlCommand("txn", stdin='value("k/1") = "first"\n\nput k/1 moved\n\nget k/1\ndel k/1\n\n'),
    EtcdctlCommand("txn", stdin='mod("absent") = "0"\nver("k/2") > "0"\n\ndel k/2\nput k/4 1\n\n\n'),
    EtcdctlCommand("txn", stdin='create("k/4") > "0"\n\nput k/4 1\nput k/4 2\n\n\n'),
    EtcdctlCommand("txn --interactive", stdin='mod("k/4") > "0"\n\nget k/4\n\n\n'),
    EtcdctlCommand("del k/1"),
    EtcdctlCommand("del k/1"),
    EtcdctlCommand("del k/3 --prev-kv"),
    EtcdctlCommand("del k/ --prefix --prev-kv"),
    EtcdctlCommand("del a z"),
    EtcdctlCommand("del a --range z", versions=(NEWER_ETCD,)),
    EtcdctlCommand("put last v"),
    EtcdctlCommand("del a --from-key"),
)

HISTORY = (
    EtcdctlCommand("put w/1 first"),
    EtcdctlCommand("put w/2 other"),
    EtcdctlCommand("put w/1 second"),
    EtcdctlCommand("del w/2"),
    EtcdctlCommand("put w/2 again"),
    EtcdctlCommand("put w/3 third"),
    EtcdctlCommand("watch w/1 --rev=$START", until="second"),
    EtcdctlCommand("watch w/1 w/3 --rev=$START --progress-notify", until="again"),
    EtcdctlCommand("watch w/ --prefix --rev=$START", until="third"),
    EtcdctlCommand("watch w/ --prefix --rev=$START --prev-kv", until="third"),
    EtcdctlCommand("watch w/1 --rev=$START -- echo seen", until="seen"),
    EtcdctlCommand("watch --interactive", stdin="nonsense\n"),
    EtcdctlCommand("compaction $REV --physical"),
    EtcdctlCommand("compaction $REV"),
    EtcdctlCommand("compaction 999999"),
    EtcdctlCommand("get w/1 --rev=$START"),
    EtcdctlCommand("watch w/1 --rev=$START"),
    EtcdctlCommand("del w/ --prefix"),
)

LEASES = (
    EtcdctlCommand("lease grant 600"),
    EtcdctlCommand("lease grant 9999999999"),
    EtcdctlCommand("put l/1 v --lease=$LEASE"),
    EtcdctlCommand("put l/2 v --lease=$LEASE"),
    EtcdctlCommand("put l/2 w --ignore-lease"),
    EtcdctlCommand("get l/ --prefix"),
    EtcdctlCommand("lease list"),
    EtcdctlCommand("lease timetolive $LEASE"),
    EtcdctlCommand("lease timetolive $LEASE --keys"),
    EtcdctlCommand("lease keep-alive $LEASE --once"),
    EtcdctlCommand("lease keep-alive $LEASE", until="TTL"),
    EtcdctlCommand("lease revoke $LEASE"),
    EtcdctlCommand("lease revoke $LEASE"),
    EtcdctlCommand("lease timetolive $LEASE"),
    EtcdctlCommand("lease keep-alive $LEASE --once"),
    EtcdctlCommand("put l/3 v --lease=$LEASE"),
    EtcdctlCommand("get l/ --prefix"),
)

ROOT, ALICE = "--user=root:secret", "--user=alice:wonder"

USERS = (
    EtcdctlCommand("user add root:secret"),
    EtcdctlCommand("user add alice --interactive=false", stdin="wonder\n"),
    EtcdctlCommand("user add alice:wonder"),
    EtcdctlCommand("user add bob --new-user-password=builder"),
    EtcdctlCommand("user add machine --no-password"),
    EtcdctlCommand("user add :x"),
    EtcdctlCommand("role add as"),
    EtcdctlCommand("role add as"),
    EtcdctlCommand("role add bs"),
    EtcdctlCommand("role grant-permission as readwrite a b"),
    EtcdctlCommand("role grant-permission as read x"),
    EtcdctlCommand("role grant-permission as write p --prefix"),
    EtcdctlCommand("role grant-permission bs read z --from-key"),
    EtcdctlCommand("role grant-permission none read a"),
    EtcdctlCommand("role grant-permission as nonsense a"),
    EtcdctlCommand("role get as"),
    EtcdctlCommand("role get bs"),
    EtcdctlCommand("role get none"),
    EtcdctlCommand("role list"),
    EtcdctlCommand("role revoke-permission as x"),
    EtcdctlCommand("role revoke-permission as x"),
    EtcdctlCommand("user grant-role alice as"),
    EtcdctlCommand("user grant-role alice bs"),
    EtcdctlCommand("user grant-role alice none"),
    EtcdctlCommand("user grant-role nobody as"),
    EtcdctlCommand("user get alice"),
    EtcdctlCommand("user get alice --detail"),
    EtcdctlCommand("user get nobody"),
    EtcdctlCommand("user list"),
    EtcdctlCommand("user revoke-role alice bs"),
    EtcdctlCommand("user revoke-role alice bs"),
    EtcdctlCommand("auth status"),
    EtcdctlCommand("auth enable"),  # creates the role root and grants it to the user root
    EtcdctlCommand(f"auth status {ROOT}"),
    EtcdctlCommand(f"put a 1 {ROOT}"),
    EtcdctlCommand(f"put a 2 {ALICE}"),
    EtcdctlCommand(f"get a {ALICE}"),
    EtcdctlCommand(f"get a b {ALICE}"),
    EtcdctlCommand(f"get a --from-key {ALICE}"),
    EtcdctlCommand(f"put b 1 {ALICE}"),
    EtcdctlCommand(f"put p1 1 {ALICE}"),
    EtcdctlCommand(f"get p1 {ALICE}"),
    EtcdctlCommand(f"del p --prefix {ALICE}"),
    EtcdctlCommand(f"del p --prefix --prev-kv {ALICE}"),
    EtcdctlCommand(f"user list {ALICE}"),
    EtcdctlCommand(f"user get alice {ALICE}"),
    EtcdctlCommand(f"user get root {ALICE}"),
    EtcdctlCommand(f"role get as {ALICE}"),
    EtcdctlCommand(f"role get bs {ALICE}"),
    EtcdctlCommand(f"auth disable {ALICE}"),
    EtcdctlCommand("get a"),
    EtcdctlCommand("put a 3"),
    EtcdctlCommand("user list"),
    EtcdctlCommand("get a --user=alice:wrong"),
    EtcdctlCommand("get a --user=machine:x"),
    EtcdctlCommand("get a --user=nobody:x"),
    EtcdctlCommand(f"user delete root {ROOT}"),
    EtcdctlCommand(f"user revoke-role root root {ROOT}"),
    EtcdctlCommand(f"user passwd alice --interactive=false {ROOT}", stdin="carroll\n"),
    EtcdctlCommand(f"get a {ALICE}"),
    EtcdctlCommand("get a --user=alice --password=carroll"),
    EtcdctlCommand(f"auth disable {ROOT}"),
    EtcdctlCommand("role revoke-permission as p --prefix"),
    EtcdctlCommand("role revoke-permission bs z --from-key"),
    EtcdctlCommand("user delete alice"),
    EtcdctlCommand("user delete alice"),
    EtcdctlCommand("user delete bob"),
    EtcdctlCommand("user delete machine"),
    EtcdctlCommand("user delete root"),
    EtcdctlCommand("role delete as"),
    EtcdctlCommand("role delete as"),
    EtcdctlCommand("role delete bs"),
    EtcdctlCommand("role delete root"),
    EtcdctlCommand("del a"),
)

SERVERS = (
    EtcdctlCommand("version"),
    EtcdctlCommand("member list", unordered=True),
    EtcdctlCommand("member add n4 --peer-urls=http://127.0.0.1:1 --learner", unordered=True),
    EtcdctlCommand("member add n5 --peer-urls=nonsense"),
    EtcdctlCommand("member list", unordered=True),
    EtcdctlCommand("member list --consistency=s", unordered=True, versions=(NEWER_ETCD,)),
    EtcdctlCommand("member promote $LEARNER"),
    EtcdctlCommand("member update $FOLLOWER --peer-urls=$PEER", unordered=True),
    EtcdctlCommand("member remove $LEARNER", unordered=True),
    EtcdctlCommand("member remove $LEARNER", unordered=True),
    EtcdctlCommand("member update $LEARNER --peer-urls=http://127.0.0.1:2"),
    EtcdctlCommand("member promote $LEARNER"),
    EtcdctlCommand("compaction $REV --physical"),
    EtcdctlCommand("put h v"),
    EtcdctlCommand("endpoint health"),
    EtcdctlCommand("endpoint health --cluster", unordered=True),
    EtcdctlCommand("endpoint status", at="all", unordered=True),
    EtcdctlCommand("endpoint status --cluster", unordered=True),
    EtcdctlCommand("endpoint hashkv", at="all", unordered=True),
    EtcdctlCommand("endpoint hashkv --cluster", unordered=True),
    EtcdctlCommand("endpoint hashkv --rev=$REV"),
    EtcdctlCommand("alarm list"),
    EtcdctlCommand("alarm list", alarm=True),
    EtcdctlCommand("endpoint health"),
    EtcdctlCommand("endpoint status", at="all", unordered=True),
    EtcdctlCommand("put h w"),
    EtcdctlCommand("alarm disarm"),
    EtcdctlCommand("alarm disarm"),
    EtcdctlCommand("defrag"),
    EtcdctlCommand("defrag --cluster", unordered=True),
    EtcdctlCommand("snapshot save $FILE"),
    EtcdctlCommand("move-leader 1234", at="leader"),
    EtcdctlCommand("move-leader $FOLLOWER", at="leader"),
    EtcdctlCommand("del h"),
)

LOCKS = (
    EtcdctlCommand("lock locked$FORM --ttl=30 echo held"),
    EtcdctlCommand("lock locked$FORM", until="locked"),
    EtcdctlCommand("elect chosen$FORM me", until="me"),
    EtcdctlCommand("elect chosen$FORM --listen", until="me"),
)

TOPICS = {"keys": KEYS, "history": HISTORY, "leases": LEASES, "users": USERS, "servers": SERVERS, "locks": LOCKS}

# Commands and options that are not compared, with the reason.
NOT_COMPARED = {
    "help": "contacts no server",
    "options": "contacts no server",
    "completion": "contacts no server",
    "snapshot status": "reads a bbolt file, and this server's snapshot is a SQLite file",
    "snapshot restore": "creates an etcd data directory from a bbolt file",
    "defrag --data-dir": "works on the files of a stopped etcd member",
    "downgrade": "depends on the version that the server reports",
    "make-mirror": "never ends, and prints how many keys it has copied every 30 s; "
    "`tests/interop/conformance/test_etcdctl_live.py` mirrors from here to etcd and back",
    "check perf": "prints measurements; `--long` runs it to completion",
    "check datascale": "prints measurements; `--long` runs it to completion",
}
