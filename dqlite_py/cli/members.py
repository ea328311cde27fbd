"""``dqlite-py member`` and ``dqlite-py leader``: membership changes and leadership transfer."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Any

import click

from dqlite_py.admin.remote.endpoints import (
    RUN_STATUS_ADVICE,
    CallRefused,
    ClientTlsOptions,
    ServerTarget,
    connection_and_output_options,
    parse_endpoints,
)
from dqlite_py.admin.remote.rpc import UnknownMember, call_on_new_connection, fetch_members, find_member, names_member
from dqlite_py.admin.remote.survey import membership_role, survey_cluster
from dqlite_py.cli.member_compare import compare_command
from dqlite_py.cli.output import print_rows, print_table
from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.lib.config.settings import DEFAULT_LEADER_PRIORITY
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.findings import ClusterView, ServerReport, max_commit_index, member_name

WRAP_COLUMNS = 80
MAX_WORD_COLUMNS = 74  # on an indented line that ends with a backslash
PEER_URLS_OPTION = click.option(
    "--peer-urls",
    required=True,
    metavar="URL[,URL]",
    help="Peer URLs at which the other members connect to this member, such as http://10.0.0.4:2380.",
)


@click.group("member", cls=SuggestingGroup)
def command() -> None:
    """List, add, update, remove, promote and compare members."""


command.add_command(compare_command)


@command.command("list")
@connection_and_output_options
def list_command(endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """List the members of the cluster."""
    _print(fetch_members(parse_endpoints(endpoints, tls))[1], output)


@command.command("add")
@click.argument("name")
@PEER_URLS_OPTION
@click.option("--learner", is_flag=True, help="Keep the member a non-voting learner until `dqlite-py member promote`.")
@connection_and_output_options
def add_command(name: str, peer_urls: str, learner: bool, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Add a member, and print the command that starts its server.

    A server that starts with --server URL --token TOKEN adds itself, and does not need this command.

    \b
    Example:
      dqlite-py member add n4 --peer-urls http://10.0.0.4:2380
    """
    target, members = fetch_members(parse_endpoints(endpoints, tls))
    for member in members:
        if member.name == name:
            raise CallRefused(
                f"a member named {printable(name)} already exists (ID {member.ID:x}). Choose another name or, "
                f"to replace that member, first run `dqlite-py member remove {member.ID:x}`"
            )
    # A change is never retried on another endpoint, because it may have succeeded without a
    # response. So send it to the server that has just responded.
    response = call_on_new_connection(target, rpc_pb2.MemberAddRequest(peerURLs=_urls(peer_urls), isLearner=learner))
    flags = server_flags_for(name, response)
    if output == "json":
        print_rows([{**member_row(response.member), "name": name, "server_flags": flags}], output)
        return
    click.echo(f"Added {printable(name)} as member {response.member.ID:x}. Start its server with:\n")
    click.echo(format_server_command(flags))
    secure = response.member.peerURLs[0].startswith("https")
    own = "certificates and --listen-client-urls" if secure else "--listen-client-urls"
    vote = (
        f", promote it with `dqlite-py member promote {response.member.ID:x}`"
        if learner
        else ", it becomes a voter automatically"
    )
    _explain(
        f"Use an empty data directory, and add the server's own {own}. To get TOKEN, run `dqlite-py "
        f"token --data-dir DIR` on an existing member. When the new member has caught up{vote}."
    )


@command.command("update")
@click.argument("member", metavar="ID|NAME")
@PEER_URLS_OPTION
@connection_and_output_options
def update_command(member: str, peer_urls: str, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Change a member's peer URLs.

    The other members connect to this member at the new URLs. The command does not reconfigure the
    member's own server, which must listen there (--listen-peer-urls).

    \b
    Example:
      dqlite-py member update n3 --peer-urls http://10.0.0.9:2380
    """
    target, entry = find_member(parse_endpoints(endpoints, tls), member)
    urls = _urls(peer_urls)
    response = call_on_new_connection(target, rpc_pb2.MemberUpdateRequest(ID=entry.ID, peerURLs=urls))
    _print(
        response.members,
        output,
        f"Changed the peer URLs of {_name(entry)} to {','.join(urls)}. Make sure that its server "
        "listens there (--listen-peer-urls).",
    )


@command.command("remove")
@click.argument("member", metavar="ID|NAME")
@connection_and_output_options
def remove_command(member: str, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Remove a member permanently.

    The member's server stops, and can join again only with an empty data directory. A member that
    has never started has no name; use its ID from `dqlite-py member list`. The command also succeeds
    if the member has recently left, for example through `dqlite-py service uninstall --data`.

    \b
    Example:
      dqlite-py member remove n3
    """
    targets = parse_endpoints(endpoints, tls)
    try:
        target, entry = find_member(targets, member)
    except UnknownMember:
        target, members = fetch_members(targets)
        if not _has_left(target, member):
            raise
        _print(members, output, f"{printable(member)} has already left. {describe_fault_tolerance(members)}")
        return
    response = call_on_new_connection(target, rpc_pb2.MemberRemoveRequest(ID=entry.ID))
    _print(
        response.members,
        output,
        f"Removed {_name(entry)}. Its server stops. To join again, it needs `dqlite-py service rejoin` or an empty "
        f"data directory. {describe_fault_tolerance(response.members)}",
    )


def _has_left(target: ServerTarget, member: str) -> bool:
    """Return whether a server remembers the removal of the member with this name or id."""
    try:
        described = call_on_new_connection(target, admin_pb2.DescribeRequest())
    except CallRefused:  # etcd lacks this call; the caller reports that the member is unknown
        return False
    return bool(member) and any(names_member(member, one.name, one.id) for one in described.former_members)


@command.command("promote")
@click.argument("member", metavar="ID|NAME")
@connection_and_output_options
def promote_command(member: str, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Promote a learner to a voter.

    This is needed only for a member that was added with --learner. Other new members become voters
    automatically when they have caught up.
    """
    target, entry = find_member(parse_endpoints(endpoints, tls), member)
    response = call_on_new_connection(target, rpc_pb2.MemberPromoteRequest(ID=entry.ID))
    tolerance = describe_fault_tolerance(response.members)
    _print(response.members, output, f"Promoted {_name(entry)} to a voter. {tolerance}")


def member_row(member: rpc_pb2.Member) -> dict[str, Any]:
    """Return the description of one cluster member as a dict, for JSON output."""
    return {
        "id": f"{member.ID:x}",
        "name": member.name,
        "status": "started" if member.clientURLs else "unstarted",
        "peer_urls": list(member.peerURLs),
        "client_urls": list(member.clientURLs),
        "learner": member.isLearner,
        **({"status": "started", "witness": True} if member.isWitness else {}),
    }


def describe_fault_tolerance(members: Sequence[rpc_pb2.Member]) -> str:
    """Return a sentence that states how many of the voters may fail without losing the quorum."""
    voters = sum(not one.isLearner for one in members)
    spare = (voters - 1) // 2 or "none"
    return f"The cluster has {voters} voter{'s' * (voters != 1)}, of which {spare} may be down."


def server_flags_for(name: str, added: rpc_pb2.MemberAddResponse) -> list[str]:
    """Return the flags with which to start the server of a newly added member.

    They correspond to the environment variables that ``etcdctl member add`` prints.
    """
    own = ",".join(added.member.peerURLs)
    everybody = [
        f"{name if one.ID == added.member.ID else one.name}={url}"
        for one in added.members
        if one.name or one.ID == added.member.ID
        for url in one.peerURLs
    ]
    return [
        f"--name={name}",
        f"--initial-cluster={','.join(everybody)}",
        "--initial-cluster-state=existing",
        f"--initial-advertise-peer-urls={own}",
        f"--listen-peer-urls={own}",
    ]


def format_server_command(flags: Sequence[str]) -> str:
    """Return a shell command that starts a server with ``flags``, one flag per line.

    A flag that is too wide for a terminal is split after its commas. Its continuation lines are not
    indented, so that the shell reads them as one word.
    """
    words = []
    for flag in flags:
        word = shell_quote(flag)
        if len(word) > MAX_WORD_COLUMNS:
            word = ",\\\n".join(map(shell_quote, flag.split(",")))
        words.append(word)
    return " \\\n    ".join(["dqlite-py server", *words, "--token=TOKEN"])


def shell_quote(text: str) -> str:
    """Quote ``text`` for a shell, and escape characters that a terminal would interpret."""
    if text.isprintable():
        return shlex.quote(text)
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    return f"$'{printable(escaped)}'"


def _urls(text: str) -> list[str]:
    return [one.strip() for one in text.split(",") if one.strip()]


def _name(member: rpc_pb2.Member) -> str:
    return printable(member.name) or f"{member.ID:x}"


def _explain(text: str) -> None:
    click.echo(f"\n{click.wrap_text(text, WRAP_COLUMNS)}")


def _print(members: Sequence[rpc_pb2.Member], output: str, explanation: str = "") -> None:
    """Print the cluster's members as a table, or as JSON if ``output`` is ``json``.

    A table is followed by the paragraph ``explanation``, if one is given.
    """
    if output == "json":
        print_rows([member_row(one) for one in members], output)
        return
    print_table([_table_row(member) for member in sorted(members, key=lambda one: str(one.name))])
    if explanation:
        _explain(explanation)


def _table_row(member: rpc_pb2.Member) -> dict[str, Any]:
    return {
        "name": printable(member.name) or "-",
        "id": f"{member.ID:x}",
        "role": membership_role(member),
        "client_urls": list(member.clientURLs) or ("-" if member.isWitness else "not started"),
        "peer_urls": list(member.peerURLs),
    }


# --- dqlite-py leader -----------------------------------------------------------------------------
@click.group("leader", cls=SuggestingGroup)
def leader_command() -> None:
    """Transfer leadership."""


@leader_command.command("move")
@click.argument("successor", metavar="[ID|NAME]", required=False)
@connection_and_output_options
def move_leader_command(successor: str | None, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Transfer leadership to another member.

    Without an argument, the up-to-date voter with the highest --leader-priority becomes the leader.
    The transfer overrides the priorities for an hour, or until the leader changes again.

    \b
    Example:
      dqlite-py leader move n2
    """
    targets = parse_endpoints(endpoints, tls)
    wanted = None if successor is None else find_member(targets, successor)[1].ID
    view = survey_cluster(targets, tls, all_members=True)
    leading = next((one for one in view.reports if one.is_leader), None)
    if leading is None:
        raise CallRefused(f"cannot reach a leader: {RUN_STATUS_ADVICE}")
    target = best_successor(view, leading.member_id) if wanted is None else wanted
    call_on_new_connection(leading.target, rpc_pb2.MoveLeaderRequest(targetID=target))
    if output == "json":
        print_rows([{"from": f"{leading.member_id:x}", "to": f"{target:x}"}], output)
    else:
        print_table([{"from": member_name(view, leading.member_id), "to": member_name(view, target)}])


def best_successor(view: ClusterView, leader_id: int) -> int:
    """Return the id of the voter that should replace the leader. Raises CallRefused if none.

    That is the one with the highest priority among those that have all committed entries, or else
    the most up-to-date one.
    """
    committed = max_commit_index(view)

    def rank(report: ServerReport) -> tuple[int, int]:
        priority = report.description.leader_priorities.get(report.member_id, DEFAULT_LEADER_PRIORITY)
        return priority if (report.last_log_index or 0) >= committed else -1, report.status.raftAppliedIndex

    voters = {
        one.member_id: rank(one) for one in view.reports if one.member_id != leader_id and not one.status.isLearner
    }
    if not voters:
        raise CallRefused(f"cannot reach another voter: {RUN_STATUS_ADVICE}")
    return max(voters, key=lambda member_id: voters[member_id])
