"""Every command of each unmodified etcdctl, in every output format, on this server and on etcd.

Both clusters have three members and get the same commands in the same order, so every output must
be equal, including revisions and hashes. Commands go to this server's members round robin,
regardless of which one leads.
"""

from __future__ import annotations

import re
import shlex
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from pathlib import Path

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcdctl import FollowedCommand, comparable, etcdctl, etcdctl_ok
from harness.processes import Cluster, WaitTimeout, eventually
from harness.products import NEWER_ETCD, OLDER_ETCD, Etcd, EtcdVersion, Options, under_test
from tests.interop.conformance.etcdctl_commands import FORMS, NOT_COMPARED, TOPICS, EtcdctlCommand
from tests.kit.requirements import not_applicable, real_etcd, requires

pytestmark = pytest.mark.process

Output = tuple[int, str, str]
# Served from the member's local state, which may be slightly stale.
LOCAL = re.compile(r"endpoint|lease list|lease timetolive|--consistency=s")
# These depend on local state too, in their headers or variables, but not all can be repeated.
NEEDS_CURRENT_STATE = re.compile(r"^(watch|lease|member) |\$LEASE")
MASKS = [
    (re.compile(r"memberID:\d+|\b[0-9a-f]{14,16}\b|\b\d{17,20}\b"), "ID"),
    (re.compile(r'("ttl":|"TTL" : )\d+'), r"\1_"),
    (re.compile(r"\b\d[\d.]*((ms|µs|s| kB| MB)\b|%)"), "_"),
    (re.compile(r"(alarm:[A-Z]+) *"), r"\1"),  # 3.7 has no trailing space
    (re.compile(r'"ts":[\d.]+|"(path|took)":"[^"]*"'), "_"),
    (re.compile(r"\b3\.\d\.\d+\b"), "VERSION"),
    (re.compile(r'("(raft|db|Raft|DB)\w+" ?: ?)\d+'), r"\1_"),
    (re.compile(r"((?:true|false)[ ,|│]+)\d+([ ,|│]+)\d+([ ,|│]+)\d+(?=[ ,|│])"), r"\1_\2_\3_"),
    (re.compile(r" {2,}"), " "),  # table columns are as wide as the masked values were
    (re.compile(r"([-─]){2,}"), r"\1"),
]


class EtcdctlTarget:
    """Three members of one product, and the values of the commands' variables there."""

    def __init__(self, cluster: Cluster, file: Path, version: EtcdVersion) -> None:
        self.cluster = cluster
        self._client = cluster.members[0].client
        self._endpoints = cycle(cluster.endpoints)
        self._variables = {"FILE": str(file)}
        self._version = version

    def begin(self, form: str) -> None:
        """Record the output format and the first revision of a topic."""
        self._variables |= {"FORM": form, "START": str(self._client.revision() + 1)}

    def end(self) -> None:
        """Revoke the leases that stopped commands left behind."""
        self.cluster.wait_same_revision()
        for lease in self._client.leases():
            self._client.revoke(lease)

    def run(self, line: EtcdctlCommand, form: str) -> Output:
        """Run a command, and return its exit code and output with server-specific values masked."""
        if line.alarm:
            raised = rpc.AlarmRequest.ACTIVATE
            member = self._client.status().header.member_id
            request = rpc.AlarmRequest(action=raised, memberID=member, alarm=rpc.NOSPACE)
            self._client.call(request)
        if NEEDS_CURRENT_STATE.search(line.arguments):
            self.cluster.wait_same_revision()
        self._update_variables(line)
        endpoint, arguments = self._endpoint(line), self._arguments(line, form)
        if line.until:
            with FollowedCommand(endpoint, *arguments, version=self._version) as command:
                ends = line.until, b64encode(line.until.encode()).decode()
                done = 0, command.up_to(*ends), ""
        else:
            done = etcdctl(endpoint, *arguments, stdin=line.stdin, version=self._version)
        file = self._variables["FILE"]
        out, err = (_masked(text.replace(file, "FILE"), line) for text in done[1:])
        return done[0], out, err

    def _update_variables(self, line: EtcdctlCommand) -> None:
        """Update the variables that the command uses. A removed object keeps its last value."""
        if "$REV" in line.arguments:
            self._variables["REV"] = str(self._client.revision())
        if "$LEASE" in line.arguments:
            for lease in self._client.leases():
                self._variables["LEASE"] = f"{lease:x}"
        if "$LEARNER" in line.arguments:
            for member in self._client.members().members:
                if not member.name:
                    self._variables["LEARNER"] = f"{member.ID:x}"
        if "$FOLLOWER" in line.arguments:
            leader = self.cluster.wait_leader()
            other = next(one for one in self.cluster.members if one is not leader)
            self._variables["FOLLOWER"] = f"{other.client.status().header.member_id:x}"
            self._variables["PEER"] = f"http://127.0.0.1:{other.address.peer_port}"

    def _endpoint(self, line: EtcdctlCommand) -> str:
        if line.at == "all":
            return ",".join(self.cluster.endpoints)
        # Followers of etcd 3.5.1 skip the ranges of a transaction whose later part fails.
        has_that = self.cluster.product.name == "etcd" and self._version == OLDER_ETCD
        if line.at == "leader" or has_that:
            return self.cluster.wait_leader().address.client
        return next(self._endpoints)

    def _arguments(self, line: EtcdctlCommand, form: str) -> list[str]:
        text = re.sub(r"\$([A-Z]+)", lambda name: self._variables[name[1]], line.arguments)
        return [f"--write-out={form}", *shlex.split(text)]


def _masked(text: str, line: EtcdctlCommand) -> str:
    text = comparable(text)
    for pattern, replacement in MASKS:
        text = pattern.sub(replacement, text)
    return "\n".join(sorted(re.split(r"[\n,\"{}\[\]]+", text))) if line.unordered else text


@pytest.fixture(scope="module", params=[OLDER_ETCD, pytest.param(NEWER_ETCD, marks=pytest.mark.long)])
def version(request: pytest.FixtureRequest, may_build: bool) -> EtcdVersion:
    """The version of etcd and its etcdctl."""
    requires(real_etcd(request.param, build=may_build))
    found: EtcdVersion = request.param
    return found


@pytest.fixture(scope="module")
def sides(
    tmp_path_factory: pytest.TempPathFactory, version: EtcdVersion
) -> Iterator[tuple[EtcdctlTarget, EtcdctlTarget]]:
    folder = tmp_path_factory.mktemp("snapshots")
    options = Options(extra=("--bcrypt-cost=4",))
    with Cluster(under_test(), options=options) as ours, Cluster(Etcd(version), options=options) as theirs:
        yield (
            EtcdctlTarget(ours.start(), folder / "ours", version),
            EtcdctlTarget(theirs.start(), folder / "theirs", version),
        )


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("topic", TOPICS)
def test_a_command_prints_the_same_as_against_etcd(
    sides: tuple[EtcdctlTarget, EtcdctlTarget],
    version: EtcdVersion,
    topic: str,
    form: str,
    request: pytest.FixtureRequest,
) -> None:
    # The other formats show the same data as JSON.
    if version == OLDER_ETCD and form != "json" and not request.config.getoption("--long"):
        not_applicable("only --long compares this output format of the older etcdctl")
    for side in sides:
        side.begin(form)
    with ThreadPoolExecutor(len(sides)) as pool:

        def both(line: EtcdctlCommand) -> list[Output]:
            return list(pool.map(lambda side: side.run(line, form), sides))

        def alike(line: EtcdctlCommand) -> bool:
            found, expected = both(line)
            return found == expected

        for line in TOPICS[topic]:
            if version not in line.versions:
                continue
            found, expected = both(line)
            if found != expected and LOCAL.search(line.arguments):
                try:
                    eventually(lambda line=line: alike(line), line.arguments)
                except WaitTimeout:
                    found, expected = both(line)
                else:
                    continue
            assert found == expected, f"etcdctl {line.arguments}"
    for side in sides:
        side.end()


def _commands_of_3_5() -> set[str]:
    """Return every command of etcdctl 3.5, and each of its options as "command --option"."""
    listed = etcdctl_ok("", "--help").partition("COMMANDS:")[2].partition("OPTIONS:")[0]
    names = re.findall(r"^\t(\w[\w -]*)\t", listed, re.MULTILINE)
    found = set(names)
    for name in names:
        about = etcdctl_ok("", *name.split(), "--help").partition("GLOBAL OPTIONS:")[0]
        found |= {f"{name} {option}" for option in re.findall(r"(--[a-z-]+)(?==)", about)}
    return found


def _commands_since_3_6(*above: str) -> set[str]:
    """Return the commands and options of a later etcdctl, whose help lists subcommands by level."""
    _, about, _ = etcdctl("", *above, "--help", version=NEWER_ETCD)
    sections = re.split(r"^(?=\w)", about, flags=re.MULTILINE)
    listed = "".join(one for one in sections if re.match(r"[\w -]+ommands:?\n", one))
    below = re.findall(r"^  (\w[\w-]*) +\w", listed, re.MULTILINE)
    if not below:
        name = " ".join(above)
        flags = next(one for one in sections if one.startswith("Flags:"))
        options = re.findall(r"^ .{5}(--[a-z-]+)", flags, re.MULTILINE)
        return {name, *(f"{name} {option}" for option in options)}
    return {one for name in below for one in _commands_since_3_6(*above, name)}


def test_no_command_and_no_option_is_left_out(version: EtcdVersion) -> None:
    lines = [line.arguments for topic in TOPICS.values() for line in topic if version in line.versions]
    covered = set()
    for line in lines:
        words = line.split()
        options = [word.partition("=")[0] for word in words if word.startswith("--")]
        for size in (1, 2):
            name = " ".join(words[:size])
            covered |= {name, *(f"{name} {option}" for option in options)}
    commands = _commands_of_3_5() if version == OLDER_ETCD else _commands_since_3_6()
    assert len(commands) > 40
    wanted = {
        one
        for one in commands
        if not one.endswith(" --help") and not any(one.startswith(left) for left in NOT_COMPARED)
    }
    assert wanted - covered == set()
    assert not {one for one in NOT_COMPARED if one in covered}
