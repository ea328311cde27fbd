"""The survey for commands, which block and need no peer certificate."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from dqlite_py.cluster.presence import Presence
from dqlite_py.cluster.survey import Question, Reply, Surveyor, ask_before_tls
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.seams import Network
from dqlite_py.system.network import TcpNetwork
from dqlite_py.system.tls.contexts import TlsFiles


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


async def _ask_as_client(
    files: TlsFiles, _network: Network, url: str, token: ClusterToken, _asker: Presence | None
) -> Reply:
    from dqlite_py.cluster.joiner import fetch_challenge  # it imports protobuf and HTTP/2

    challenge = await fetch_challenge(url, token, files)
    return Reply.of(url, Presence(challenge.cluster_id, challenge.member_id, challenge.process_id))
