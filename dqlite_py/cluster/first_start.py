"""The first start of a server without data, which creates a cluster or joins one.

If the data directory has data, the flags for creating or joining are ignored. A member that has
lost its data restarts with its original flags, and could wrongly create a second cluster. However,
the other members still try to connect to it at least twice a second. A server therefore listens for
such connections before it creates a cluster on its own.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum
from functools import partial
from random import SystemRandom
from typing import Any

from dqlite_py.cluster import ids, initial_state, joiner
from dqlite_py.cluster.bootstrap import BootstrapCandidate, BootstrapCredential, BootstrapRoster, ClusterBootstrap
from dqlite_py.cluster.ca_names import is_witness_certificate
from dqlite_py.cluster.initial_state import ClusterOrigin, InitialState, MemberWithoutData
from dqlite_py.cluster.join_protocol import JoinRequest
from dqlite_py.cluster.joiner import join_cluster
from dqlite_py.cluster.peer_probe import MAX_FIRST_FRAME_BYTES, require_supported_release
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError, InvalidSetting, PeerTooOld, StartRefused
from dqlite_py.lib.config import DEFAULT_PEER_URLS, Endpoint, JoinConfig, MemberConfig, ServerConfig, TlsConfig
from dqlite_py.lib.endpoint import TCP_SCHEMES
from dqlite_py.lib.seams import Network, Random, Stream
from dqlite_py.lib.system.network import NetworkTls, TcpNetwork
from dqlite_py.lib.system.tls.contexts import TlsFiles
from dqlite_py.pb import join_pb2
from dqlite_py.replica.contract import Member
from dqlite_py.replica.journal.datadir import MISSING_MEMBER_FILE, DataDir, MemberIdentity
from dqlite_py.replica.peers.contract import PeerIdentity
from dqlite_py.replica.peers.frames import decode_frame_body, read_frame_body
from dqlite_py.replica.peers.handshake import HANDSHAKE_MAGIC, Handshaker
from dqlite_py.replica.peers.outbound import peer_url_to_address

REJOIN_TIMEOUT_S = 15.0  # the same as the timeout of a join with --server


class StartMode(Enum):
    """The way a server starts, as determined by its data directory and its flags."""

    RESUME = "resume"  # the data directory already belongs to a cluster
    CLUSTER_INIT = "cluster-init"
    JOIN = "join"
    BOOTSTRAP = "gather"  # together with the other servers of --initial-cluster
    STANDALONE = "single"


def choose_start_mode(has_identity: bool, join: JoinConfig) -> StartMode:
    """Return the start mode, given the flags and whether the data directory has an identity.

    Raises StartRefused if --server is given without a token, or if the server must join an existing
    cluster but no member of it is named.
    """
    if has_identity:
        return StartMode.RESUME
    if join.server:
        if not join.token:
            raise StartRefused(reason="--server needs --token; to print the token, run `dqlite-py token` on a member")
        return StartMode.JOIN
    if join.witness:
        raise StartRefused(
            reason="a witness can only join an existing cluster; start it with --server URL --token TOKEN. To print "
            "the token, run `dqlite-py token` on a member"
        )
    if join.replica:
        raise StartRefused(
            reason="a read replica can only join an existing cluster; start it with --server URL --token TOKEN. To "
            "print the token, run `dqlite-py token` on a member"
        )
    if len(join.initial_cluster) > 1:
        return StartMode.BOOTSTRAP
    if join.requires_existing_cluster:
        raise StartRefused(
            reason="--initial-cluster-state=existing needs the address of a member; list the members in "
            "--initial-cluster, or join with --server URL --token TOKEN"
        )
    return StartMode.CLUSTER_INIT if join.cluster_init else StartMode.STANDALONE


def ignored_settings(mode: StartMode, join: JoinConfig) -> tuple[str, ...]:
    """Return the given flags that have no effect in ``mode``, so that they can be logged."""
    if mode is not StartMode.RESUME:
        return ()
    given = {
        "--cluster-init": join.cluster_init,
        "--server": bool(join.server),
        "--token": bool(join.token),
        "--restore": bool(join.restore),
    }
    return tuple(flag for flag, present in given.items() if present)


class FirstStart:
    """Gets a server without data into a cluster, by creating, bootstrapping or joining one.

    Args:
        peers: the TLS contexts for peer connections, or None without TLS.
        joining: the certificate to present to a member's client port, and the CAs to trust there.
        authority: the PEM bundle that verifies this server's client port; empty without TLS.
    """

    def __init__(
        self, config: ServerConfig, datadir: DataDir, *, peers: NetworkTls | None, joining: TlsFiles, authority: bytes
    ) -> None:
        self._config = config
        self._datadir = datadir
        self._peer_tls = peers
        self._join_tls = joining
        self._ca_bundle = authority
        self._network = TcpNetwork(peers, reuse_port=config.serving.reuse_port)

    async def obtain_initial_state(self, mode: StartMode) -> InitialState:
        """Create or join a cluster, and return the new member's initial state.

        The caller must store that state. This method writes only the small files that track an
        unfinished first start.
        """
        if mode is StartMode.JOIN:
            return await self._join()
        if mode is StartMode.BOOTSTRAP:
            return await self._bootstrap()
        return await self._create_cluster()

    def _has_mutual_tls(self, *more_urls: str) -> bool:
        """Return whether mutual TLS protects this server's peer URLs and ``more_urls``."""
        own = self._config.member
        urls = (*own.listen_peer_urls, *own.advertise_peer_urls, *more_urls)
        return has_mutual_peer_tls(self._config.security.peer, urls)

    async def _create_cluster(self) -> InitialState:
        state = create_single_member_cluster(self._config, secrets.token_bytes, by_certificate=self._has_mutual_tls())
        _require_matching_ca_pin(state.token, self._ca_bundle)
        given = state.token if self._config.join.token else None
        missing, seen_now = initial_state.load_lost_data_marker(self._datadir), False
        if missing is None:
            own = self._config.member
            seconds = wait_for_incoming_peers_s(own.advertise_peer_urls)
            missing = await detect_existing_cluster(
                self._network, own.listen_peer_urls, seconds, self._credential(given), SystemRandom()
            )
            if missing is None:
                return state
            # Persist this, because the dials stop once the operator has removed that member.
            initial_state.store_lost_data_marker(self._datadir, missing)
            seen_now = True
        return await self._rejoin(missing, given, seen_now=seen_now)

    async def _rejoin(self, missing: MemberWithoutData, given: ClusterToken | None, *, seen_now: bool) -> InitialState:
        """Rejoin the cluster that expects a member at this address, or raise StartRefused."""
        own = self._config.member
        credential = self._credential(given, *(url for urls in missing.dialer_urls for url in urls))
        if missing.dialer_urls and credential is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(REJOIN_TIMEOUT_S):
                    roster = rejoin_roster(missing, own.name, own.advertise_peer_urls)
                    return await self._bootstrap_with(roster, credential)
        path = f"{self._datadir.path}/{MISSING_MEMBER_FILE}"
        raise StartRefused(reason=lost_member_data_message(missing, path, seen_now=seen_now))

    def _credential(self, given: ClusterToken | None, *more_urls: str) -> BootstrapCredential | None:
        """Return the credential for contacting other servers' peer ports: ``--token``, else the
        peer certificate, else None.
        """
        if given is not None:
            return BootstrapCredential(given)
        return BootstrapCredential(None) if self._has_mutual_tls(*more_urls) else None

    async def _bootstrap(self) -> InitialState:
        join = self._config.join
        given = ClusterToken.parse(join.token) if join.token else None
        credential = self._credential(given, *(url for _, urls in join.initial_cluster for url in urls))
        return await self._bootstrap_with(*bootstrap_roster(self._config, credential))

    async def _bootstrap_with(self, roster: BootstrapRoster, credential: BootstrapCredential) -> InitialState:
        own = self._config.member
        joiner.require_usable_peer_certificate(self._config.security.peer, own.advertise_peer_urls)
        candidate = BootstrapCandidate(
            own.name,
            own.advertise_peer_urls,
            () if self._config.join.witness else own.advertise_client_urls,
            initial_state.ensure_disk_id(self._datadir, secrets.token_bytes),
            roster.digest,
        )
        bootstrap = ClusterBootstrap(
            candidate,
            roster,
            credential,
            self._network,
            own.listen_peer_urls,
            secrets.token_bytes,
            replaces_lost_member=self._config.join.auto_rejoin,
        )
        return await bootstrap.run()

    async def _join(self) -> InitialState:
        config, own, peer = self._config, self._config.member, self._config.security.peer
        token = ClusterToken.parse(config.join.token)
        _require_reachable(own, config.join)
        joiner.require_usable_peer_certificate(peer, own.advertise_peer_urls)
        if config.join.witness and (status := await self._status_for_witness(token)):
            return await self._join_as_witness(status, token)
        client_urls = () if config.join.witness else own.advertise_client_urls
        request = JoinRequest(own.name, own.advertise_peer_urls, client_urls, config.join.replica)
        check = partial(self._check_member, token)
        response = await join_cluster(
            config.join.server, token, request, secrets.token_bytes, own=self._join_tls, check_peers=check
        )
        identity = MemberIdentity(response.cluster_id, response.member_id, own.name)
        return initial_state.joiner_state(identity, response.members, token)

    async def _check_member(self, token: ClusterToken, member: join_pb2.ChallengeResponse) -> None:
        """Raise StartRefused if this server could not connect to a member's peer port after joining."""
        dialling = None if self._peer_tls is None else self._peer_tls.client_context
        await joiner.require_peers_accept_certificate(member.peer_urls, self._config.security.peer, dialling)
        await require_supported_release(self._network, member.peer_urls, member.cluster_id, member.member_id, token)

    async def _status_for_witness(self, token: ClusterToken) -> Mapping[str, Any] | None:
        """Fetch the CA status and member list that a witness needs to join the cluster.

        A witness is a voter that stores only the log. Client ports refuse its certificate, so it
        must join through the peer ports in the member list. Returns None if this machine's
        certificate is not that of a witness.
        """
        if not is_witness_certificate(self._join_tls.certificate):
            return None
        return await joiner.fetch_enrollment_status(self._config.join.server, token, REJOIN_TIMEOUT_S)

    async def _join_as_witness(self, status: Mapping[str, Any], token: ClusterToken) -> InitialState:
        """Join the cluster as a witness, through the peer ports of the members in ``status``."""
        own = self._config.member
        others = [
            (f"member {member['id']:x}", tuple(member["peer_urls"]))
            for member in status["members"]
            if member["client_urls"]
        ]
        roster = BootstrapRoster(((own.name, own.advertise_peer_urls), *others), "", may_create_cluster=False)
        try:
            async with asyncio.timeout(2 * REJOIN_TIMEOUT_S):
                return await self._bootstrap_with(roster, BootstrapCredential(token))
        except TimeoutError:
            reason = f"the cluster did not admit this witness within {2 * REJOIN_TIMEOUT_S:g} s"
            raise StartRefused(reason=f"{reason}; the warnings above give the cause") from None


def _require_reachable(own: MemberConfig, join: JoinConfig) -> None:
    """Refuse to join a remote cluster with the default peer URL, which is local only."""
    near = any(Endpoint.parse("server", url).is_loopback for url in join.server)
    if own.advertise_peer_urls == DEFAULT_PEER_URLS and not near:
        raise StartRefused(
            reason="cannot determine this server's peer address, because there is no network route to "
            f"{','.join(join.server)}; start it again when the network is up, or set --listen-peer-urls "
            "http://ADDRESS:2380"
        )


def _require_matching_ca_pin(token: ClusterToken, authority: bytes) -> None:
    """Raise StartRefused if the CA hash in the cluster token does not match this server's CA.

    No server could join a cluster that was created with such a token.
    """
    if token.ca_sha256 and hashlib.sha256(authority).hexdigest() != token.ca_sha256:
        raise StartRefused(
            reason="the CA hash in the token does not match this server's CA; to create a cluster, use the short "
            "form of the token (the part after the last colon)"
        )


def create_single_member_cluster(
    config: ServerConfig, random_bytes: Callable[[int], bytes], *, by_certificate: bool = False
) -> InitialState:
    """Return the initial state of a new cluster whose only member is this server, as a voter.

    The member id follows etcd's rule. The cluster id is random, so that two clusters are never
    confused; ``random_bytes`` must be cryptographically secure. With ``by_certificate``, and unless
    a token was given, a certificate of the peer CA is enough to join. Raises InvalidSetting for a
    bad ``--token``, or for an ``--initial-cluster`` that does not match this server.
    """
    own = config.member
    if wrong := _initial_cluster_mismatch(own, config.join):
        requirement = "this server's entry must match --name and --initial-advertise-peer-urls"
        raise InvalidSetting(setting="initial-cluster", reason=f"{wrong}; {requirement}")
    given = config.join.token
    token = ClusterToken.parse(given) if given else ClusterToken.generate(random_bytes)
    member_id = ids.derive_member_id(own.advertise_peer_urls, config.join.cluster_token)
    member = Member(member_id, own.name, own.advertise_peer_urls, own.advertise_client_urls, False)
    cluster_id = ids.new_cluster_id(random_bytes)
    origin = ClusterOrigin(cluster_id, (member,), admits_by_certificate=by_certificate and not given)
    return initial_state.founder_state(member, origin, token)


def bootstrap_roster(
    config: ServerConfig, credential: BootstrapCredential | None
) -> tuple[BootstrapRoster, BootstrapCredential]:
    """Return the validated server list of ``--initial-cluster``, and the credential for contacting
    those servers.

    Raises StartRefused if the list does not match this server's name and peer URLs, or if there is
    no credential.
    """
    join = config.join
    if wrong := _initial_cluster_mismatch(config.member, join):
        raise StartRefused(
            reason=f"--initial-cluster {wrong}; list every server with its own name and peer URLs, or start one "
            "server with --cluster-init and the others with --server URL --token TOKEN"
        )
    listed = BootstrapRoster(join.initial_cluster, join.cluster_token, not join.requires_existing_cluster)
    listed.validate()
    if credential is None and join.requires_existing_cluster:
        raise StartRefused(
            reason="this server has no credentials for joining the members of --initial-cluster; set --token "
            "(`dqlite-py token --data-dir DIR` prints it on a member), or --peer-cert-file, --peer-key-file "
            "and --peer-trusted-ca-file if the cluster was created with certificates"
        )
    if credential is None:
        raise StartRefused(
            reason="the servers of --initial-cluster cannot authenticate each other; give them all the same --token "
            "(`dqlite-py token --generate` creates one), or use https:// peer URLs with --peer-cert-file, "
            "--peer-key-file and --peer-trusted-ca-file. Alternatively, start one server with --cluster-init "
            "and the others with --server URL --token TOKEN"
        )
    return listed, credential


def has_mutual_peer_tls(side: TlsConfig, peer_urls: Sequence[str]) -> bool:
    """Return whether TLS authenticates both sides of a peer connection at all of ``peer_urls``.

    That requires a configured certificate and CA file. A self-signed certificate proves nothing,
    and anyone can get a certificate from the system's CAs.
    """
    endpoints = [Endpoint.parse("peer-urls", url) for url in peer_urls]
    return side.has_key_pair and bool(side.trusted_ca_file) and all(endpoint.uses_tls for endpoint in endpoints)


def lost_member_data_message(missing: MemberWithoutData, path: str, *, seen_now: bool) -> str:
    """Return the error message for a server that seems to be a member that lost its data.

    An existing cluster expects a member at this server's address. The message explains why no new
    cluster is created, and what the operator can do.
    """
    member, cluster = f"{missing.member_id:x}", f"{missing.cluster_id:x}"
    seen = "expects" if seen_now else "expected"
    return (
        f"refusing to create a new cluster: cluster {cluster} {seen} its member {member} at this address, but "
        "that member's data is not in this data directory; check --data-dir. If the data is lost, run "
        f"`dqlite-py member remove {member}` on another member and join with --server URL --token TOKEN. To "
        f"create a separate cluster anyway, remove {path}"
    )


def _initial_cluster_mismatch(own: MemberConfig, join: JoinConfig) -> str:
    """Return how ``--initial-cluster`` contradicts this server's name or URLs, or "".

    etcd rejects the same cases.
    """
    listed = dict(join.initial_cluster)
    if listed and own.name not in listed:
        return f"does not list this server's name, {own.name}"
    if listed and sorted(listed[own.name]) != sorted(own.advertise_peer_urls):
        urls = ",".join(listed[own.name])
        return f"lists this server at {urls}, which differs from --initial-advertise-peer-urls"
    return ""


# --- detecting an existing cluster that dials this server -----------------------------------------
LOOPBACK_DIAL_WAIT_S = 0.7
"""On loopback a dial fails immediately, and the next one follows within half a second."""
REMOTE_DIAL_WAIT_S = 3.0
"""A dial to a machine that is down may take 5 s, and retransmits its SYN after 1 s and 3 s.

Once the machine is back, the longest gap between packets is therefore 2.5 s.
"""


def wait_for_incoming_peers_s(peer_urls: Sequence[str]) -> float:
    """Return how many seconds a new server listens for connections from an existing cluster.

    The wait is shorter if all of ``peer_urls`` are loopback addresses.
    """
    near = all(Endpoint.parse("listen-peer-urls", url).is_loopback for url in peer_urls)
    return LOOPBACK_DIAL_WAIT_S if near else REMOTE_DIAL_WAIT_S


async def detect_existing_cluster(
    network: Network, peer_urls: Sequence[str], seconds: float, credential: BootstrapCredential | None, random: Random
) -> MemberWithoutData | None:
    """Detect whether an existing cluster expects a member at this server's ``peer_urls``.

    Listens for ``seconds`` for connections from other members. Returns the cluster id and member id
    that they try to reach, or None if no member connects.

    The result includes a connecting member's own URLs only if that member authenticates with
    ``credential``. An unauthenticated connection still counts as a detection. By faking one, an
    attacker can only prevent the creation of a cluster. Raises StartRefused if the URLs cannot be
    listened on.
    """
    missing: list[MemberWithoutData] = []

    async def accept(stream: Stream) -> None:
        try:
            with suppress(TimeoutError, OSError):
                async with asyncio.timeout(seconds):
                    first = await read_frame_body(stream, MAX_FIRST_FRAME_BYTES)
                    if (dialed := _parse_dial(first)) is not None:
                        missing.append(replace(dialed, dialer_urls=()))
                        if await _authenticate_dialer(stream, first, dialed, credential, random):
                            missing.append(dialed)
        finally:
            stream.close()

    stop = await network.listen([peer_url_to_address(url) for url in peer_urls], accept)
    try:
        await asyncio.sleep(seconds)
    finally:
        stop()
    if not missing:
        return None
    first = missing[0]
    same_cluster = [one for one in missing if one.cluster_id == first.cluster_id]
    return replace(first, dialer_urls=tuple(dict.fromkeys(urls for one in same_cluster for urls in one.dialer_urls)))


def rejoin_roster(missing: MemberWithoutData, name: str, peer_urls: tuple[str, ...]) -> BootstrapRoster:
    """Return the server list for rejoining a cluster: this server, and the members that tried to
    connect to it.
    """
    others = tuple((f"the member at {urls[0]}", urls) for urls in missing.dialer_urls)
    return BootstrapRoster(((name, peer_urls), *others), "", may_create_cluster=False)


def _parse_dial(first: bytes) -> MemberWithoutData | None:
    """Parse the first frame that a connecting member sends to this server's peer port.

    Returns the cluster id and member id that the sender wants to reach, and the sender's own peer
    URLs. Returns None if the frame is not a peer handshake.
    """
    match decode_frame_body(first):
        case [str(magic), _, _, int(cluster_id), int(_), int(to_id), *more] if magic == HANDSHAKE_MAGIC:
            claimed = more[-1].get("peer_urls") if more and isinstance(more[-1], dict) else None
            urls = tuple(url for url in claimed or () if _is_url(url))
            return MemberWithoutData(cluster_id, to_id, (urls,) if urls else ())
        case _:
            return None


def _is_url(url: Any) -> bool:
    try:
        return isinstance(url, str) and bool(Endpoint.parse("peer-urls", url, TCP_SCHEMES))
    except InvalidSetting:
        return False


async def _authenticate_dialer(
    stream: Stream, first: bytes, missing: MemberWithoutData, credential: BootstrapCredential | None, random: Random
) -> bool:
    """Return whether the dialling member proves that it has the token or a trusted certificate."""
    if credential is None or credential.token is None:
        return credential is not None  # TLS has verified its certificate
    identity = PeerIdentity(missing.cluster_id, missing.member_id)
    handshaker = Handshaker(identity, credential.token.key, random, MAX_FIRST_FRAME_BYTES)
    try:
        return await handshaker.accept(stream, first) is not None
    except PeerTooOld:
        return True  # it has proven the token, so its cluster exists
    except DqliteError:
        return False
