"""The survey for commands, which block and need no peer certificate."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from dqlite_py.cluster.presence import Presence
from dqlite_py.cluster.survey import Question, Reply, Surveyor, ask_before_tls
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.seams import Network
from dqlite_py.lib.system.network import TcpNetwork
from dqlite_py.lib.system.tls.contexts import TlsFiles

Survey = Callable[[Iterable[str]], list[Reply]]
"""``survey_with_token`` with its credentials."""


def survey_with_token(
    urls: Iterable[str], token: ClusterToken, client_files: TlsFiles | None = None, link_interface: str = ""
) -> list[Reply]:
    """Ask client or peer URLs who runs there.

    A server without the installer's certificates responds only at a client URL, and only if
    ``client_files`` are given. Link-local addresses are asked on ``link_interface``.
    """
    network = TcpNetwork()
    network.link_interface = link_interface
    questions: list[Question] = [ask_before_tls]
    if client_files is not None:
        questions.append(partial(_ask_as_client, client_files))
    return asyncio.run(Surveyor(network, token, questions).survey(urls))


def find_twin(survey: Survey, cluster_id: int, member_id: int, local_url: str, urls: Sequence[str]) -> Reply | None:
    """Return the reply of another machine that runs as this one's member, at a client URL in ``urls`` or listed there.

    The local server is asked before and after the others, because it may restart in between. Two processes
    that report no id count as one.
    """
    (before,), replies = survey([local_url]), survey(urls)
    members = (member for one in replies for member in one.status.get("members", ()) if member["id"] == member_id)
    replies += survey([url for member in members for url in member["client_urls"] if url not in urls])
    local = [before, *survey([local_url])]
    if any(one.is_listening and not one.presence for one in local):
        return None
    own_ids = {one.presence.process_id for one in local if one.presence}
    for reply in replies:
        other = reply.presence
        if other and (other.cluster_id, other.member_id) == (cluster_id, member_id) and other.process_id not in own_ids:
            return reply
    return None


async def _ask_as_client(
    files: TlsFiles, _network: Network, url: str, token: ClusterToken, _asker: Presence | None
) -> Reply:
    from dqlite_py.cluster.joiner import fetch_challenge  # it imports protobuf and HTTP/2

    challenge = await fetch_challenge(url, token, files)
    return Reply.of(url, Presence(challenge.cluster_id, challenge.member_id, challenge.process_id))
