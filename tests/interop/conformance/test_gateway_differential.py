"""The same HTTP requests against this server's JSON gateway and those of the real etcds.

The status and the JSON must be equal. For 3.5.1 the bytes must be equal once IDs and terms are
removed, because scripts cut values out of the text. In 3.7, the spaces between tokens vary from
build to build. Errors have the fields of both versions, including 3.5's ``error``.

This server follows 3.7 rather than 3.5.1 in these cases:

- Status has storageVersion, dbSizeQuota and downgradeInfo, and HashKV has its own path.
- URL-safe and unpadded base64, and integers written as fractions, are accepted.
- Unknown paths and wrong methods get a JSON response; wrong methods get status 501.

It follows 3.5.1 rather than 3.7 in these cases, so that no request changes its meaning:

- ``null`` stands for an empty message (3.7: malformed).
- An unknown enum name is malformed (3.7: ignored).

Two responses deliberately improve on both. A stream whose first request is malformed gets status
400 (3.5.1: 500; 3.7: no response). A stream with a later malformed request ends with an error line
(etcd: no response).

Only one failing membership change is sent, because 3.5.1 stalls on the next for many seconds.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Iterator

import pytest

from harness.processes import Cluster
from harness.products import OLDER_ETCD, VERSIONS, Etcd, Options, under_test
from tests.interop.conformance.gateway_clients import (
    ClientPair,
    HttpClient,
    lines_of,
)
from tests.kit.requirements import real_etcd, requires

pytestmark = pytest.mark.process


@pytest.fixture(scope="module", params=VERSIONS)
def clients(request: pytest.FixtureRequest, may_build: bool) -> Iterator[ClientPair]:
    """Both stores see the same requests through the whole module, so they stay equal."""
    requires(real_etcd(request.param, build=may_build))
    options = Options(extra=("--cors=http://a:81",))  # by default, etcd allows every origin, and this server none
    with Cluster(under_test(), 1, options=options) as ours, Cluster(Etcd(request.param), 1, options=options) as theirs:
        pair = [HttpClient(cluster.start().members[0].address.client) for cluster in (ours, theirs)]
        yield ClientPair(pair[0], pair[1], request.param)
        for client in pair:
            client.close()


TAKEN_TXN = (
    '{"compare":[{"target":"MOD","result":"GREATER","key":"Zm9v","mod_revision":"1"}],'
    '"success":[{"request_put":{"key":"eA==","value":"eQ=="}},'
    '{"requestRange":{"key":"eA=="}},{"request_delete_range":{"key":"eg=="}},'
    '{"request_txn":{"failure":[{"request_range":{"key":"eA=="}}]}}],'
    '"failure":[{"request_range":{"key":"eA=="}}]}'
)
FAILED_TXN = (
    '{"compare":[{"target":2,"key":"Zm9v","mod_revision":1}],'
    '"failure":[{"request_delete_range":{"key":"eA==","prev_kv":true}}]}'
)

# Sent in this order to one store, so later requests see the effects of earlier ones.
REQUESTS = [
    ("kv/put", '{"key":"Zm9v","value":"YmFy"}'),
    ("kv/put", '{"key":"Zm9v","value":"YmF6","prevKv":true}'),
    ("kv/put", '{"key":"Zm9v","ignore_value":true,"prev_kv":true,"unknown":{"a":[1,null]}}'),
    ("kv/put", '{"key":"YWJj","value":"/+8="}'),
    ("kv/put", '{"value":"YQ=="}'),
    ("kv/put", '{"key":"YQ==","lease":"99"}'),
    ("kv/put", '{"key":"YQ==","ignore_value":true}'),
    ("kv/range", '{"key":"Zm9v"}'),
    ("kv/range", '{"key":"Zm9v","revision":"2"}'),
    ("kv/range", '{"key":"Zm9v","revision":1000}'),
    ("kv/range", '{"key":"AA==","range_end":"AA=="}'),
    ("kv/range", '{"key":"AA==","rangeEnd":"AA==","limit":"1","sort_order":"DESCEND"}'),
    ("kv/range", '{"key":"AA==","range_end":"AA==","sort_order":2,"sort_target":"MOD"}'),
    ("kv/range", '{"key":"AA==","range_end":"AA==","count_only":true}'),
    ("kv/range", '{"key":"AA==","range_end":"AA==","keys_only":true,"serializable":false}'),
    ("kv/range", '{"key":"bm9uZQ=="}'),
    ("kv/range", "{}"),
    ("kv/range", ""),
    ("kv/range", "null"),
    ("kv/range", '{"key":null}'),
    ("kv/range", '{"key":"Zm9v"} trailing'),
    ("kv/txn", "{}"),
    ("kv/txn", TAKEN_TXN),
    ("kv/txn", FAILED_TXN),
    ("kv/txn", '{"success":[{}]}'),
    ("kv/txn", '{"success":[null]}'),
    ("kv/txn", '{"success":null}'),
    ("kv/txn", '{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}'),
    ("kv/deleterange", '{"key":"YWJj","prev_kv":true}'),
    ("kv/deleterange", '{"key":"YWJj"}'),
    ("kv/deleterange", "{}"),
    ("kv/compaction", '{"revision":"3"}'),
    ("kv/compaction", '{"revision":"2"}'),
    ("kv/compaction", '{"revision":"2000"}'),
    ("kv/range", '{"key":"Zm9v","revision":"2"}'),
    ("lease/grant", '{"TTL":"600","ID":"5"}'),
    ("lease/grant", '{"TTL":600,"ID":5}'),
    ("lease/grant", '{"TTL":"99999999999","ID":"6"}'),
    ("kv/put", '{"key":"bGVhc2Vk","lease":"5"}'),
    ("kv/range", '{"key":"bGVhc2Vk"}'),
    ("lease/timetolive", '{"ID":"77","keys":true}'),
    ("kv/lease/timetolive", '{"ID":"77"}'),
    ("lease/leases", "{}"),
    ("kv/lease/leases", ""),
    ("lease/keepalive", '{"ID":"5"}'),
    ("lease/keepalive", '{"ID":"5"}{"ID":77}\n{"ID":5}'),
    ("lease/keepalive", ""),
    ("lease/revoke", '{"ID":"5"}'),
    ("lease/revoke", '{"ID":"5"}'),
    ("kv/lease/revoke", '{"ID":"5"}'),
    ("maintenance/alarm", "{}"),
    ("maintenance/alarm", '{"action":"GET","alarm":"NOSPACE"}'),
    ("maintenance/alarm", '{"action":"ACTIVATE","memberID":"7","alarm":"NOSPACE"}'),
    ("kv/put", '{"key":"Zm9v"}'),
    ("kv/txn", '{"success":[{"request_put":{"key":"Zm9v"}}]}'),
    ("lease/grant", '{"TTL":"600","ID":"8"}'),
    ("maintenance/alarm", '{"action":"ACTIVATE","memberID":"7","alarm":"CORRUPT"}'),
    ("maintenance/alarm", '{"action":"ACTIVATE","memberID":"7","alarm":"CORRUPT"}'),
    ("maintenance/alarm", '{"action":"ACTIVATE","memberID":"7"}'),
    ("kv/put", '{"key":"Zm9v"}'),
    ("kv/deleterange", '{"key":"Zm9v"}'),
    ("kv/compaction", '{"revision":"2000"}'),
    ("lease/revoke", '{"ID":"5"}'),
    ("maintenance/alarm", "{}"),
    ("maintenance/alarm", '{"alarm":"CORRUPT"}'),
    ("maintenance/alarm", '{"action":"DEACTIVATE","memberID":"7","alarm":"CORRUPT"}'),
    ("maintenance/alarm", '{"action":"DEACTIVATE","memberID":"7","alarm":"CORRUPT"}'),
    ("maintenance/alarm", '{"action":"DEACTIVATE","memberID":"7","alarm":"NOSPACE"}'),
    ("kv/put", '{"key":"Zm9v"}'),
    ("maintenance/defragment", "{}"),
    ("maintenance/downgrade", '{"version":"x"}'),
    ("maintenance/downgrade", '{"version":"2.9.0"}'),
    ("maintenance/downgrade", '{"action":"ENABLE","version":"3.9"}'),
    ("maintenance/transfer-leadership", '{"targetID":"5"}'),
    ("cluster/member/add", '{"peerURLs":["not a url"]}'),
    ("cluster/member/update", '{"ID":"5","peerURLs":["http://127.0.0.1:1"]}'),
]


@pytest.mark.core
def test_every_gateway_response_matches_etcd(clients: ClientPair) -> None:
    for number, (path, body) in enumerate(REQUESTS):
        if clients.version != OLDER_ETCD and "null" in body:
            continue
        found, expected = clients.both(f"/v3/{path}", body)
        assert found == expected, (number, path, body)


# Both servers reject these, each with its own parser's message.
MALFORMED = [
    "{",
    "[]",
    '"text"',
    '{"key":5}',
    '{"key":"Zm9v!"}',
    '{"key":"Z"}',
    '{"key":"Zm9v","revision":"x"}',
    '{"key":"Zm9v","revision":1.5}',
    '{"key":"Zm9v","revision":true}',
    '{"key":"Zm9v","revision":""}',
    '{"key":"Zm9v","revision":9223372036854775808}',
    '{"key":"Zm9v","sort_order":"UPWARD"}',
    '{"key":"Zm9v","sort_order":"1"}',
    '{"key":"Zm9v","serializable":"true"}',
]


def test_requests_that_etcd_rejects_as_malformed_are_rejected(clients: ClientPair) -> None:
    for body in MALFORMED:
        if clients.version != OLDER_ETCD and "sort_order" in body:
            continue
        found = []
        for client in clients:
            status, kind, text = client.request("/v3/kv/range", body)
            fields = json.loads(text)
            assert fields.get("error", fields["message"]) == fields["message"]
            found.append((status, kind, fields["code"]))
        assert found[0] == found[1], body


# The statuses of this server, 3.5.1 and 3.7.3.
VERSION_DEPENDENT_REQUESTS = [
    ("kv/range", '{"key":"Zm9v","sort_order":"UPWARD"}', 400, 400, 200),
    ("kv/range", '{"key":"Zm9v","sort_order":"1"}', 400, 400, 200),
    ("lease/leases", "null", 200, 200, 400),
    ("kv/range", '{"key":"Zm9v","key":"YmFy"}', 400, 200, 400),
    ("kv/range", '{"key":"Zm9v","limit":"1e1"}', 200, 400, 200),
]


def test_requests_on_which_the_etcd_versions_disagree_keep_their_meaning(clients: ClientPair) -> None:
    for path, body, here, older, newer in VERSION_DEPENDENT_REQUESTS:
        found = [client.request(f"/v3/{path}", body)[0] for client in clients]
        assert found == [here, older if clients.version == OLDER_ETCD else newer], body


def test_methods_prefixes_and_timeouts_match_etcd(clients: ClientPair) -> None:
    requests: list[tuple[str, str, str, dict[str, str]]] = [
        ("OPTIONS", "/v3/kv/range", "", {}),
        ("POST", "/v3beta/kv/range", '{"key":"YQ=="}', {}),
        ("POST", "/v3alpha/kv/range", '{"key":"YQ=="}', {}),
        ("POST", "/v3/kv/range", '{"key":"YQ=="}', {"grpc_timeout": "5S"}),
        ("POST", "/v3/kv/range", '{"key":"YQ=="}', {"grpc_timeout": "1n"}),
        ("POST", "/v3/kv/range", '{"key":"YQ=="}', {"grpc_timeout": "5x"}),
        ("POST", "/v3/kv/range", '{"key":"YQ=="}', {"content_type": "text/plain"}),
        ("POST", "/health", "", {}),
        ("GET", "/nothing", "", {}),
    ]
    since_3_6: list[tuple[str, str, str, dict[str, str]]] = [
        ("GET", "/v3/kv/range", "", {}),
        ("PUT", "/v3/kv/range", "{}", {}),
        ("GET", "/v3/nothing", "", {}),
        ("POST", "/v3/kv/range/", '{"key":"YQ=="}', {}),
        ("POST", "/v3/kv/nothing", "{}", {}),
        ("POST", "/v3/", "{}", {}),
        ("GET", "/livez?verbose", "", {}),
        ("GET", "/livez/serializable_read", "", {}),
        ("GET", "/readyz", "", {}),
        ("GET", "/readyz?exclude=non_learner&exclude=nonsense", "", {}),
        ("GET", "/readyz/nothing", "", {}),
        ("POST", "/readyz", "", {}),
    ]
    for method, path, body, headers in requests + since_3_6 * (clients.version != OLDER_ETCD):
        found, expected = clients.both(path, body, method, **headers)
        assert found == expected, (method, path, headers)


def test_the_headers_that_browsers_and_scripts_read_match_etcd(clients: ClientPair) -> None:
    names = [
        "access-control-allow-headers",
        "access-control-allow-methods",
        "access-control-allow-origin",
        "grpc-metadata-content-type",
        "x-content-type-options",
    ]
    # 3.5.1 responds in plain text for unknown paths below /v3/.
    for path in ("/v3/kv/range", "/health", *["/v3/nothing"] * (clients.version != OLDER_ETCD)):
        found = []
        for client in clients:
            response = client.send(path, '{"key":"YQ=="}', headers={"origin": "http://a:81"})
            response.read()
            found.append([response.getheader(name) for name in names])
        assert found[0] == found[1], path


@pytest.mark.parametrize(
    ("requests", "count"),
    [
        ('{"create_request":{"key":"YQ==","start_revision":"SECOND"}}', 2),
        ('{"create_request":{"key":"YQ==","start_revision":SECOND,"prevKv":true}}', 2),
        ('{"create_request":{"key":"YQ==","start_revision":"1"}}', 2),
        ('{"create_request":{"key":"YQ==","watch_id":"7"}}{"cancel_request":{"watch_id":7}}', 2),
        ('{"create_request":{"key":"Yg==","range_end":"YQ=="}}', 1),
        ('{"create_request":{"key":"YQ=="}}{"progress_request":{}}', 2),
    ],
)
def test_watch_responses_match_etcd(clients: ClientPair, requests: str, count: int) -> None:
    answers = []
    for client in clients:
        for value in ("eA==", "eQ==", "eg=="):
            client.request("/v3/kv/put", f'{{"key":"YQ==","value":"{value}"}}')
        _, _, text = client.request("/v3/kv/deleterange", '{"key":"YQ=="}')
        newest = int(json.loads(text)["header"]["revision"])
        client.request("/v3/kv/compaction", f'{{"revision":"{newest - 3}"}}')
        response = client.send("/v3/watch", requests.replace("SECOND", str(newest - 2)))
        assert (response.status, response.getheader("transfer-encoding")) == (200, "chunked")
        answers.append(lines_of(response, count))
        client.close()  # the next request reconnects
    if "progress" in requests:  # 3.7 may respond to that request first
        answers = [sorted(answer, key=str) for answer in answers]
    assert answers[0] == answers[1]


def test_a_watch_with_a_deadline_ends_as_in_etcd(clients: ClientPair) -> None:
    ends = []
    for client in clients:
        response = client.send("/v3/watch", '{"create_request":{"key":"YQ=="}}', headers={"grpc-timeout": "500m"})
        *_, last = response.read().splitlines()
        ends.append(json.loads(last)["error"])
        client.close()
    ours, theirs = ends
    # etcd's gateway and its gRPC server each have a timer. If the server's fires first, it resets the stream.
    expired, reset = "context deadline exceeded", "stream terminated by RST_STREAM with error code: CANCEL"
    assert theirs["message"] in (expired, reset)
    assert set(theirs) <= set(ours)
    if under_test().name != "etcd":  # 3.5.1 itself sometimes returns UNKNOWN instead
        assert ours["message"] == expired
        # 3.6 renamed grpc_code to code.
        assert (ours["grpc_code"], ours["code"], ours["http_code"]) == (4, 4, 504)


def test_a_snapshot_streams_in_lines_with_its_digest_last(clients: ClientPair) -> None:
    for client in clients:
        lines = client.send("/v3/maintenance/snapshot", "{}").read().splitlines()
        results = [json.loads(line)["result"] for line in lines]
        *blobs, digest = (base64.b64decode(result["blob"]) for result in results)
        image = b"".join(blobs)
        assert hashlib.sha256(image).digest() == digest
        assert len(image) % 512 == 0
        left = [int(result.get("remaining_bytes", 0)) for result in results]
        assert left[0] == len(image) - len(blobs[0])
        assert left == sorted(left, reverse=True)
        assert left[-1] == 0


def test_hashes_have_the_paths_of_3_6(clients: ClientPair) -> None:
    ours, _theirs = clients  # 3.5.1 serves HashKV at the path of Hash
    if under_test().name != "etcd":
        of_keys = json.loads(ours.request("/v3/maintenance/hashkv", '{"revision":"0"}')[2])
        of_everything = json.loads(ours.request("/v3/maintenance/hash", "{}")[2])
        assert isinstance(of_keys["hash"], int)
        assert of_keys["hash_revision"] == of_keys["header"]["revision"]
        assert set(of_everything) == {"header", "hash"}
        assert of_everything["hash"] != of_keys["hash"]


def test_status_and_members_have_etcds_fields_and_types(clients: ClientPair) -> None:
    for path in ("maintenance/status", "cluster/member/list"):
        ours, theirs = (json.loads(client.request(f"/v3/{path}", "{}")[2]) for client in clients)
        for name, value in theirs.items():
            assert type(ours[name]) is type(value), name
    [ours, theirs] = [
        json.loads(client.request("/v3/cluster/member/list", "{}")[2])["members"][0] for client in clients
    ]
    assert set(ours) == set(theirs)
