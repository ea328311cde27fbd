"""The survey, which asks known addresses who runs there. Every request and response proves the cluster's token.

It disturbs no connection between members, and it works across cluster ids. It never scans a network.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from enum import Enum
from itertools import product
from typing import Any, Final
from urllib.parse import urlsplit

from dqlite_py.cluster import enrollment
from dqlite_py.cluster.enrollment import EnrollmentFailed, EnrollmentFailureReason
from dqlite_py.cluster.peer_probe import ProbeKey, derive_probe_key, send_probe
from dqlite_py.cluster.presence import Presence
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError
from dqlite_py.lib.seams import Network
from dqlite_py.lib.system.local_faults import resolve_in_background, why_cannot_ask
from dqlite_py.replica.peers.frames import FrameError
from dqlite_py.replica.peers.handshake import describe_peer_error

CONNECT_TIMEOUT_S: Final = 2.5
RESPONSE_TIMEOUT_S: Final = 4.0
SURVEY_REQUEST: Final = "survey"  # the kind of peer probe
PRESENCE_FIELD: Final = "presence"  # in the request and the response of an enrollment status
RECOVERY_FIELD: Final = "recovery"  # a running recovery command responds only to requests that have it


class Outcome(Enum):
    """The result of asking one address. Only ``PRESENT`` proves anything."""

    PRESENT = "present"
    NO_ANSWER = "no answer"
    NOT_ASKED = "this machine could not ask"


@dataclass(frozen=True, slots=True)
class Reply:
    """The result for one URL."""

    url: str
    outcome: Outcome
    presence: Presence | None = None  # set if and only if the outcome is PRESENT
    is_listening: bool = False  # something accepts connections, even if it has not proven the token
    detail: str = ""  # why there is no presence
    refuses_token: bool = False
    status: Mapping[str, Any] = field(default_factory=dict)  # the enrollment status, if that was the response

    @classmethod
    def of(cls, url: str, presence: Presence, status: Mapping[str, Any] | None = None) -> Reply:
        """Return the reply of a process that has proven the token."""
        return cls(url, Outcome.PRESENT, presence, is_listening=True, status=status or {})


def locate(member_id: int, listed_urls: Iterable[str], replies: Sequence[Reply], known_ids: Collection[int]) -> Reply:
    """Return the reply in which a member has proven its id, or else the most telling one at its listed URLs.

    Other URLs, such as host names, may lead to any machine. If another member in ``known_ids`` has taken over a
    listed address, the wanted one is not there.
    """
    for reply in replies:
        if reply.presence and reply.presence.member_id == member_id:
            return reply
    by_url = {one.url: one for one in replies}
    for one in replies:
        if one.presence and one.presence.member_id in known_ids:
            by_url[one.url] = Reply(one.url, Outcome.NO_ANSWER, detail="another member has this address now")
    listed = (by_url[url] for url in listed_urls)
    return max(listed, key=lambda one: (bool(one.presence), one.is_listening, one.outcome is Outcome.NO_ANSWER))


SurveyResponder = Callable[[Any], dict[str, Any]]
"""Returns a member's encoded presence, given that of the asker or None. Raises ValueError."""


async def serve_survey(respond: SurveyResponder | None, _key: ProbeKey, request: list[Any]) -> list[Any]:
    """Respond to an authenticated peer probe. Raises FrameError unless it is a valid survey."""
    if respond is None or request[0] != SURVEY_REQUEST:
        raise FrameError("unknown request in a peer probe")
    try:
        return [respond(request[1])]
    except (IndexError, TypeError, ValueError) as error:
        raise FrameError(f"invalid survey: {error}") from None


Question = Callable[[Network, str, ClusterToken, Presence | None], Awaitable[Reply]]
"""Asks one URL in one protocol, and introduces the asker if it is a member. The caller applies a timeout."""


async def ask_before_tls(network: Network, url: str, token: ClusterToken, asker: Presence | None) -> Reply:
    """Ask with the token alone, at a peer or client port that has certificates of any installer's CA."""
    fields = {"kind": enrollment.STATUS_REQUEST, RECOVERY_FIELD: True, PRESENCE_FIELD: asker and asker.encode()}
    with closing(await network.connect(urlsplit(url).netloc)) as stream:
        status = await enrollment.exchange_on(stream, url, token, fields)
    if PRESENCE_FIELD in status:
        return Reply.of(url, Presence.decode(status[PRESENCE_FIELD]), status)
    return Reply.of(url, Presence(status.get("cluster_id", 0), status.get("member_id", 0)), status)


async def ask_as_peer(network: Network, url: str, token: ClusterToken, asker: Presence | None) -> Reply:
    """Ask at a peer port, with the peer certificate of ``network`` if the URL needs one."""
    request = [SURVEY_REQUEST, asker and asker.encode()]
    response = await send_probe(network, url, derive_probe_key(token), request, secrets.token_bytes)
    return Reply.of(url, Presence.decode(response[0]))


@dataclass(frozen=True, slots=True)
class Surveyor:
    """Asks URLs with the first of ``questions`` that each understands."""

    network: Network
    token: ClusterToken
    questions: Sequence[Question]
    connect_timeout_s: float = CONNECT_TIMEOUT_S

    async def survey(self, urls: Iterable[str], asker: Presence | None = None) -> list[Reply]:
        """Ask all distinct URLs concurrently, and return their replies in order."""
        return list(await asyncio.gather(*(self.ask(url, asker) for url in dict.fromkeys(urls))))

    async def ask(self, url: str, asker: Presence | None = None) -> Reply:
        """Ask one URL. A failure is a reply too."""
        try:
            async with asyncio.timeout(self.connect_timeout_s):
                await resolve_in_background(url)
                # Plain TCP first, so that no TLS problem on either side can hide a listener.
                (await self.network.connect(urlsplit(url).netloc)).close()
        except ValueError as error:
            return Reply(url, Outcome.NO_ANSWER, detail=f"invalid URL: {error}")
        except OSError as error:
            if fault := await asyncio.to_thread(why_cannot_ask, urlsplit(url).hostname or "", error):
                return Reply(url, Outcome.NOT_ASKED, detail=fault)
            return Reply(url, Outcome.NO_ANSWER, detail=describe_peer_error(error))
        return await self._identify(url, asker)

    async def _identify(self, url: str, asker: Presence | None) -> Reply:
        detail = refusal = ""
        for question, token in product(self.questions, self.token.accepted_tokens):
            try:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    return await question(self.network, url, token, asker)
            except (EnrollmentFailed, ValueError) as error:
                detail = str(error).removeprefix(f"{url}: ")
                if isinstance(error, EnrollmentFailed) and error.failure is EnrollmentFailureReason.WRONG_TOKEN:
                    refusal = detail
            except (OSError, DqliteError) as error:
                detail = describe_peer_error(error)
        return Reply(url, Outcome.NO_ANSWER, is_listening=True, detail=refusal or detail, refuses_token=bool(refusal))
