"""Tests of the check itself: it finds the calls, fields and texts that no test covers."""

from __future__ import annotations

import urllib.request
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster
from harness.products import Dqlite
from tests.interop.surface.calls import EMPTY, CallField, fields, set_field_names
from tests.interop.surface.reasons import Exemptions
from tests.interop.surface.recorder import DIRECTORY_VARIABLE, IN_PROCESS, LOG_FILE, SERVER, Recorder, with_recorder
from tests.interop.surface.recording import Recording, read_recording, stale_exemptions, uncovered
from tests.interop.surface.texts import ErrorText, texts, texts_from_table, texts_in_source
from tests.kit.clients.users import UserClient

PUT = "/etcdserverpb.KV/Put"
TEXT = ErrorText("NOT_FOUND", "no … here")
EMPTY_KEY = "INVALID_ARGUMENT", "etcdserver: key is not provided"
NO_REASONS = Exemptions({}, {}, {})


def test_a_field_is_named_by_its_dotted_path() -> None:
    inner = rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"k"))])
    request = rpc.TxnRequest(compare=[rpc.Compare(key=b"k", version=1)], failure=[rpc.RequestOp(request_txn=inner)])
    assert set_field_names(request) == {"compare.key", "compare.version", "failure.request_txn"}
    assert set_field_names(rpc.StatusRequest()) == {EMPTY}


def test_traffic_is_recorded_only_while_a_test_runs(tmp_path: Path) -> None:
    inside, server = Recorder(tmp_path, IN_PROCESS), Recorder(tmp_path, SERVER)
    server.record_message(PUT, "request", rpc.PutRequest(key=b"before"))
    inside.set_test_running(True)
    server.record_message(PUT, "request", rpc.PutRequest(lease=1))
    inside.record_message(PUT, "request", rpc.PutRequest(value=b"v"))
    for recorder in (inside, server):
        recorder.record_status(5, f"no key in {recorder._place}")  # type: ignore[arg-type]
    inside.set_test_running(False)
    server.record_message(PUT, "request", rpc.PutRequest(key=b"after"))
    for recorder in (inside, server):
        recorder.close()
    seen = read_recording(tmp_path / LOG_FILE)
    assert seen.fields == {CallField(PUT, "request", "lease")}
    assert seen.texts == {("NOT_FOUND", "no key in server")}
    assert seen.in_process_texts == {("NOT_FOUND", "no key in inside")}


class RecordedDqlite(Dqlite):
    def command(self, *arguments: Any) -> list[str]:
        return with_recorder(super().command(*arguments))


@pytest.mark.process
def test_servers_record_their_requests_and_responses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path))
    inside = Recorder(tmp_path, IN_PROCESS)
    with Cluster(RecordedDqlite(), 1) as cluster:
        client = cluster.start().members[0].address.client
        inside.set_test_running(True)
        with UserClient(client) as caller:
            caller.call(rpc.PutRequest(key=b"k", value=b"v"))
            for _ in range(3):  # the later calls take the fast path
                caller.call(rpc.RangeRequest(key=b"k"))
            assert caller.outcome(rpc.PutRequest()) == EMPTY_KEY
        request = urllib.request.Request(f"http://{client}/v3/lease/grant", b'{"TTL":"60"}')
        with urllib.request.urlopen(request) as answer:
            assert answer.status == 200
    inside.close()
    seen = read_recording(tmp_path / LOG_FILE)
    assert seen.texts == {EMPTY_KEY}
    assert {f"{one.path.rpartition('/')[2]} {one.side} {one.name}" for one in seen.fields} >= {
        "Put request value",
        "Put response header.revision",
        "Range request key",
        "Range response kvs.value",
        "LeaseGrant request TTL",
        "LeaseGrant response ID",
    }


def test_an_uncovered_field_is_reported_unless_it_is_exempt() -> None:
    lease = CallField(PUT, "request", "lease")
    everything = Recording({*fields()}, {(one.code, one.text) for one in texts()})
    assert list(uncovered(everything, NO_REASONS)) == []
    seen = Recording(everything.fields - {lease}, everything.texts)
    assert list(uncovered(seen, NO_REASONS)) == ["KV/Put request lease"]
    reasons = Exemptions({"KV/Put * lease": "why"}, {}, {})
    assert list(uncovered(seen, reasons)) == []
    assert list(stale_exemptions(seen, reasons)) == []
    assert list(stale_exemptions(everything, reasons)) == ["KV/Put * lease"]


def test_a_text_from_the_error_table_must_come_from_a_real_server() -> None:
    text = next(one for one in texts_from_table() if one.code == "NOT_FOUND")
    everything = {(one.code, one.text) for one in texts()}
    others = {one for one in everything if not text.matches(*one)}
    seen = Recording({*fields()}, others, everything)
    assert list(uncovered(seen, NO_REASONS)) == [f"{text.code} {text.text}"]
    assert list(uncovered(seen, Exemptions({}, {text.text: "why"}, {}))) == []
    assert list(stale_exemptions(seen, Exemptions({}, {text.text: "why"}, {}))) == []
    assert list(stale_exemptions(Recording(seen.fields, everything), Exemptions({}, {text.text: "why"}, {}))) != []


def test_texts_are_found_where_they_are_written(tmp_path: Path) -> None:
    source = tmp_path / "source.py"
    source.write_text('A = f"no {x}"\nraise GrpcError(Code.NOT_FOUND, f"{A} here")\n')
    assert list(texts_in_source(source)) == [TEXT]


def test_only_a_text_that_passes_on_another_errors_code_matches_any_code(tmp_path: Path) -> None:
    source = tmp_path / "source.py"
    source.write_text('raise GrpcError(failed.code, f"no {x} here")\n')
    (text,) = texts_in_source(source)
    assert text.matches("UNAVAILABLE", "no leader here")
    assert not text.matches("UNAVAILABLE", "no leader")
    assert not TEXT.matches("UNAVAILABLE", "no leader here")
