"""The etcdctl commands that are run against both servers: all commands with all their options.

Variables stand for values that differ between the servers:

- ``$LEASE`` is the lease that the topic has granted, and ``$LEARNER`` the member that it has added.
- ``$FOLLOWER`` is a member other than the leader, and ``$PEER`` is its peer URL.
- ``$REV`` is the current revision, and ``$START`` the first revision of the topic.
- ``$FILE`` is a file, and ``$FORM`` the output format.
"""

from __future__ import annotations

from dataclasses import dataclass

from tests.kit.products import NEWER, VERSIONS, EtcdVersion

FORMS = ("simple", "json", "fields", "table")


@dataclass(frozen=True)
class Line:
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
    of: tuple[EtcdVersion, ...] = VERSIONS


KEYS = (
    Line("put k/1 first"),
    Line("put k/2", stdin="from the standard input"),
    Line("put k/2 second --prev-kv"),
    Line("put k/3 first"),
    Line("put k/3 --ignore-value"),
    Line("put k/3 third --ignore-lease"),
    Line("put other v"),
    Line("put none --ignore-value"),
    Line("get k/1"),
    Line("get absent"),
    Line("get k/1 k/3"),
    Line("get k/ --prefix"),
    Line("get k/ --prefix --limit=2"),
    Line("get k/ --prefix --keys-only"),
    Line("get k/ --prefix --count-only"),
    Line("get k/ --prefix --rev=$START --hex"),
    Line("get k/ --prefix --order=DESCEND --sort-by=KEY"),
    Line("get k/ --prefix --order=ASCEND --sort-by=MODIFY --limit=2"),
    Line("get k/ --prefix --order=DESCEND --sort-by=VERSION --limit=1"),
    Line("get k/ --prefix --sort-by=VALUE"),
    Line("get k/ --prefix --sort-by=CREATE"),
    Line("get k/ --prefix --min-mod-rev=$START --max-mod-rev=999999", of=(NEWER,)),
    Line("get k/ --prefix --min-create-rev=999999 --max-create-rev=$START", of=(NEWER,)),
    Line("get k/ --prefix --stream", of=(NEWER,)),
    Line("get k/ --prefix --stream --limit=2", of=(NEWER,)),
    Line("get k/ --prefix --stream --count-only", of=(NEWER,)),
    Line("get k/ --prefix --stream --sort-by=VALUE --order=DESCEND", of=(NEWER,)),
    Line("get k/2 --from-key"),
    Line("get k/2 --print-value-only"),
    Line("get k/1 --consistency=s"),
    Line("get k/1 --consistency=l"),
    Line("get k/1 --rev=999999"),
    Line("txn", stdin='value("k/1") = "first"\n\nput k/1 moved\nget k/1\n\nput k/1 no\n\n'),
    Line("txn", stdin='value("k/1") = "first"\n\nput k/1 moved\n\nget k/1\ndel k/1\n\n'),
    Line("txn", stdin='mod("absent") = "0"\nver("k/2") > "0"\n\ndel k/2\nput k/4 1\n\n\n'),
    Line("txn", stdin='create("k/4") > "0"\n\nput k/4 1\nput k/4 2\n\n\n'),
    Line("txn --interactive", stdin='mod("k/4") > "0"\n\nget k/4\n\n\n'),
    Line("del k/1"),
    Line("del k/1"),
    Line("del k/3 --prev-kv"),
    Line("del k/ --prefix --prev-kv"),
    Line("del a z"),
    Line("del a --range z", of=(NEWER,)),
    Line("put last v"),
    Line("del a --from-key"),
)

HISTORY = (
    Line("put w/1 first"),
    Line("put w/2 other"),
    Line("put w/1 second"),
    Line("del w/2"),
    Line("put w/2 again"),
    Line("put w/3 third"),
    Line("watch w/1 --rev=$START", until="second"),
    Line("watch w/1 w/3 --rev=$START --progress-notify", until="again"),
    Line("watch w/ --prefix --rev=$START", until="third"),
    Line("watch w/ --prefix --rev=$START --prev-kv", until="third"),
    Line("watch w/1 --rev=$START -- echo seen", until="seen"),
    Line("watch --interactive", stdin="nonsense\n"),
    Line("compaction $REV --physical"),
    Line("compaction $REV"),
    Line("compaction 999999"),
    Line("get w/1 --rev=$START"),
    Line("watch w/1 --rev=$START"),
    Line("del w/ --prefix"),
)

LEASES = (
    Line("lease grant 600"),
    Line("lease grant 9999999999"),
    Line("put l/1 v --lease=$LEASE"),
    Line("put l/2 v --lease=$LEASE"),
    Line("put l/2 w --ignore-lease"),
    Line("get l/ --prefix"),
    Line("lease list"),
    Line("lease timetolive $LEASE"),
    Line("lease timetolive $LEASE --keys"),
    Line("lease keep-alive $LEASE --once"),
    Line("lease keep-alive $LEASE", until="TTL"),
    Line("lease revoke $LEASE"),
    Line("lease revoke $LEASE"),
    Line("lease timetolive $LEASE"),
    Line("lease keep-alive $LEASE --once"),
    Line("put l/3 v --lease=$LEASE"),
    Line("get l/ --prefix"),
)

ROOT, ALICE = "--user=root:secret", "--user=alice:wonder"

USERS = (
    Line("user add root:secret"),
    Line("user add alice --interactive=false", stdin="wonder\n"),
    Line("user add alice:wonder"),
    Line("user add bob --new-user-password=builder"),
    Line("user add machine --no-password"),
    Line("user add :x"),
    Line("role add as"),
    Line("role add as"),
    Line("role add bs"),
    Line("role grant-permission as readwrite a b"),
    Line("role grant-permission as read x"),
    Line("role grant-permission as write p --prefix"),
    Line("role grant-permission bs read z --from-key"),
    Line("role grant-permission none read a"),
    Line("role grant-permission as nonsense a"),
    Line("role get as"),
    Line("role get bs"),
    Line("role get none"),
    Line("role list"),
    Line("role revoke-permission as x"),
    Line("role revoke-permission as x"),
    Line("user grant-role alice as"),
    Line("user grant-role alice bs"),
    Line("user grant-role alice none"),
    Line("user grant-role nobody as"),
    Line("user get alice"),
    Line("user get alice --detail"),
    Line("user get nobody"),
    Line("user list"),
    Line("user revoke-role alice bs"),
    Line("user revoke-role alice bs"),
    Line("auth status"),
    Line("auth enable"),  # creates the role root and grants it to the user root
    Line(f"auth status {ROOT}"),
    Line(f"put a 1 {ROOT}"),
    Line(f"put a 2 {ALICE}"),
    Line(f"get a {ALICE}"),
    Line(f"get a b {ALICE}"),
    Line(f"get a --from-key {ALICE}"),
    Line(f"put b 1 {ALICE}"),
    Line(f"put p1 1 {ALICE}"),
    Line(f"get p1 {ALICE}"),
    Line(f"del p --prefix {ALICE}"),
    Line(f"del p --prefix --prev-kv {ALICE}"),
    Line(f"user list {ALICE}"),
    Line(f"user get alice {ALICE}"),
    Line(f"user get root {ALICE}"),
    Line(f"role get as {ALICE}"),
    Line(f"role get bs {ALICE}"),
    Line(f"auth disable {ALICE}"),
    Line("get a"),
    Line("put a 3"),
    Line("user list"),
    Line("get a --user=alice:wrong"),
    Line("get a --user=machine:x"),
    Line("get a --user=nobody:x"),
    Line(f"user delete root {ROOT}"),
    Line(f"user revoke-role root root {ROOT}"),
    Line(f"user passwd alice --interactive=false {ROOT}", stdin="carroll\n"),
    Line(f"get a {ALICE}"),
    Line("get a --user=alice --password=carroll"),
    Line(f"auth disable {ROOT}"),
    Line("role revoke-permission as p --prefix"),
    Line("role revoke-permission bs z --from-key"),
    Line("user delete alice"),
    Line("user delete alice"),
    Line("user delete bob"),
    Line("user delete machine"),
    Line("user delete root"),
    Line("role delete as"),
    Line("role delete as"),
    Line("role delete bs"),
    Line("role delete root"),
    Line("del a"),
)

SERVERS = (
    Line("version"),
    Line("member list", unordered=True),
    Line("member add n4 --peer-urls=http://127.0.0.1:1 --learner", unordered=True),
    Line("member add n5 --peer-urls=nonsense"),
    Line("member list", unordered=True),
    Line("member list --consistency=s", unordered=True, of=(NEWER,)),
    Line("member promote $LEARNER"),
    Line("member update $FOLLOWER --peer-urls=$PEER", unordered=True),
    Line("member remove $LEARNER", unordered=True),
    Line("member remove $LEARNER", unordered=True),
    Line("member update $LEARNER --peer-urls=http://127.0.0.1:2"),
    Line("member promote $LEARNER"),
    Line("compaction $REV --physical"),
    Line("put h v"),
    Line("endpoint health"),
    Line("endpoint health --cluster", unordered=True),
    Line("endpoint status", at="all", unordered=True),
    Line("endpoint status --cluster", unordered=True),
    Line("endpoint hashkv", at="all", unordered=True),
    Line("endpoint hashkv --cluster", unordered=True),
    Line("endpoint hashkv --rev=$REV"),
    Line("alarm list"),
    Line("alarm list", alarm=True),
    Line("endpoint health"),
    Line("endpoint status", at="all", unordered=True),
    Line("put h w"),
    Line("alarm disarm"),
    Line("alarm disarm"),
    Line("defrag"),
    Line("defrag --cluster", unordered=True),
    Line("snapshot save $FILE"),
    Line("move-leader 1234", at="leader"),
    Line("move-leader $FOLLOWER", at="leader"),
    Line("del h"),
)

LOCKS = (
    Line("lock locked$FORM --ttl=30 echo held"),
    Line("lock locked$FORM", until="locked"),
    Line("elect chosen$FORM me", until="me"),
    Line("elect chosen$FORM --listen", until="me"),
)

TOPICS = {
    "keys": KEYS,
    "history": HISTORY,
    "leases": LEASES,
    "users": USERS,
    "servers": SERVERS,
    "locks": LOCKS,
}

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
    "`tests/conformance/test_etcdctl_live.py` mirrors from here to etcd and back",
    "check perf": "prints measurements; `--long` runs it to completion",
    "check datascale": "prints measurements; `--long` runs it to completion",
}
