"""The Events service over real gRPC: what it acknowledges is in the log, and it says what is wrong."""

from __future__ import annotations

import errno
import json
import os
import threading
from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import grpc
import msgpack
import pyarrow as pa
import pytest

from tests.certificates import make_certificate
from tests.ingest.log.logs import numbered, read
from trilith.base.clock import ManualClock
from trilith.base.errors import SpecError
from trilith.base.rpc.metadata import RETRY_KEY
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.ingest import events_pb2 as pb
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.errors import EventsStartError
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.server import EventsLimits, EventsServer
from trilith.ingest.log.writer import LogWriter
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = pytest.mark.system

DEADLINE_S = 60.0
NOW_US = 1_700_000_000_000_000
TOKEN = "a-token-of-the-test"  # noqa: S105
BLANK = " "


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EventsServer]:
    with EventsServer(tmp_path, clock=ManualClock(NOW_US)) as server:
        yield server


@contextmanager
def append_stub(server: EventsServer) -> Iterator[Any]:
    with grpc.insecure_channel(server.address) as channel:
        yield pb_grpc.EventsStub(channel).Append


def send(server: EventsServer, **fields: Any) -> pb.AppendResponse:
    with append_stub(server) as append:
        response: pb.AppendResponse = append(
            pb.AppendRequest(**{"stream": "clicks", **fields}), timeout=DEADLINE_S
        )
        return response


def rejection(server: EventsServer, **fields: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as caught:
        send(server, **fields)
    call: Any = caught.value
    return call.code(), call.details()


def arrow(records: pa.RecordBatch) -> bytes:
    out = pa.BufferOutputStream()
    with pa.ipc.new_stream(out, records.schema) as stream:
        stream.write_batch(records)
    return out.getvalue().to_pybytes()


def rows(folder: Path) -> list[dict[str, Any]]:
    source = LogSource(folder, follow=False)
    [partition] = source.partitions()
    return [row for chunk in source.read(partition, 0) for row in chunk.columns.to_pylist()]


def test_records_are_equivalent_in_every_encoding(server: EventsServer, tmp_path: Path) -> None:
    records = [
        {"user": 7, "item": "é", "price": 1.5, "tags": ["a", "b"], "page": {"id": 3}},
        {"user": 8, "item": None, "price": 2.0, "tags": [], "page": {"id": 4}},
    ]
    lines = "\n".join(map(json.dumps, records)).encode()
    assert send(server, json_lines=lines + b"\n\n").records == 2
    assert send(server, msgpack=msgpack.packb(records)).records == 2
    found = rows(tmp_path / "clicks")
    assert found[:2] == found[2:]
    assert found[0] == {
        "user": 7,
        "item": "é",
        "price": 1.5,
        "tags": ["a", "b"],
        "page.id": 3,
        "event_ts_us": NOW_US,
    }
    timed = pa.record_batch({"user": pa.array([1]), "event_ts_us": pa.array([5])})
    assert send(server, stream="other", arrow=arrow(timed)).records == 1
    assert rows(tmp_path / "other") == [{"user": 1, "event_ts_us": 5}]


def test_resent_request_is_idempotent(server: EventsServer, tmp_path: Path) -> None:
    for n, is_repeated in ((1, False), (1, True), (2, False), (1, True)):
        response = send(server, arrow=arrow(numbered(n)), producer="one", sequence=n)
        assert response.is_repeated == is_repeated
    assert read(tmp_path / "clicks") == [1, 2]


TEXT = pa.array([b"\xff"]).view(pa.string())
WRONG: dict[str, dict[str, Any]] = {
    r"too many records \(1,000,001\)": {"msgpack": b"\xdd" + (1_000_001).to_bytes(4, "big")},
    r"too many fields \(20,000\); the limit is 10,000": {
        "msgpack": msgpack.packb([{str(i): 1 for i in range(20_000)}])
    },
    "different fields, most of them missing": {
        "msgpack": msgpack.packb([{str(i): 1} for i in range(2_000)])
    },
    "has no records; set json_lines, msgpack or arrow": {},
    "json_lines, line 2: not JSON": {"json_lines": b'{"a": 1}\n{"a": '},
    "json_lines, line 1: not a JSON object": {"json_lines": b"[1]"},
    "json_lines, line 1: not UTF-8 text": {"json_lines": b'{"a": "\xff"}'},
    "the records have no columns": {"json_lines": b"{}"},
    "msgpack: expected an array of maps": {"msgpack": b"\xc1"},
    r"msgpack: .*\$\[0\]": {"msgpack": msgpack.packb([{1: 2}])},
    "field 'a' is binary": {"msgpack": msgpack.packb([{"a": b"\xff"}])},
    "field 'b' is binary": {"msgpack": msgpack.packb([{"b": b"x"}, {"b": 1}])},
    "arrow: not a complete Arrow IPC stream": {"arrow": b"hello"},
    "arrow: not a complete": {"arrow": arrow(numbered(0, 100))[:-300]},
    "arrow: .*UTF8": {"arrow": arrow(pa.record_batch({"a": TEXT}))},
    "two columns are called 'a'": {
        "arrow": arrow(pa.RecordBatch.from_arrays([pa.nulls(1)] * 2, names=["a", "a"]))
    },
    "invalid stream name '../x'": {"stream": "../x", "json_lines": b'{"a": 1}'},
    "sequence 0 of producer 'one'": {"producer": "one", "json_lines": b'{"a": 1}'},
}


@pytest.mark.parametrize("message", WRONG)
def test_invalid_request_is_rejected_with_its_field_and_writes_nothing(
    server: EventsServer, tmp_path: Path, message: str
) -> None:
    code, details = rejection(server, **WRONG[message])
    assert code is grpc.StatusCode.INVALID_ARGUMENT
    assert pytest.raises(AssertionError, match=message).matches(AssertionError(details)), details
    assert send(server, json_lines=b'{"n": 1}').records == 1
    assert read(tmp_path / "clicks") == [1]


def test_consumer_commits_are_thread_safe_and_invalid_names_are_rejected(
    server: EventsServer, tmp_path: Path
) -> None:
    send(server, json_lines=b'{"a": 1}')
    failed: list[grpc.RpcError] = []
    with grpc.insecure_channel(server.address) as channel:
        stub: Any = pb_grpc.EventsStub(channel)
        (log,) = stub.Describe(pb.DescribeRequest(stream="clicks"), timeout=DEADLINE_S).logs

        def keep(consumer: str) -> None:
            request = pb.KeepRequest(stream="clicks", consumer=consumer, offsets={log.identity: 1})
            try:
                for _ in range(20):
                    stub.Keep(request, timeout=DEADLINE_S)
            except grpc.RpcError as error:
                failed.append(error)

        threads = [threading.Thread(target=keep, args=("job",)) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert not failed
        keep("../job")
    rejected: Any = failed[0]
    assert rejected.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert [path.name for path in (tmp_path / "clicks" / "consumers").iterdir()] == ["job"]


def test_requested_columns_are_deduplicated_and_limited_in_number(server: EventsServer) -> None:
    send(server, json_lines=b'{"user": 7, "item": "a"}')
    with grpc.insecure_channel(server.address) as channel:
        stub: Any = pb_grpc.EventsStub(channel)
        (log,) = stub.Describe(pb.DescribeRequest(stream="clicks"), timeout=DEADLINE_S).logs

        def first(columns: list[str]) -> pb.ReadResponse:
            wanted = pb.ReadRequest(stream="clicks", identity=log.identity, columns=columns)
            response: pb.ReadResponse = next(stub.Read(wanted, timeout=DEADLINE_S))
            return response

        found: Any = pa.ipc.open_stream(first(["user", "none", "user"]).arrow).read_next_batch()
        assert found.to_pylist() == [{"user": 7, "none": None}]
        with pytest.raises(grpc.RpcError) as rejected:
            first([str(i) for i in range(10_001)])
        assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT


def test_damaged_bytes_are_rejected_unless_they_are_still_records(server: EventsServer) -> None:
    good = arrow(numbered(0, 50))
    rejected: Counter[str] = Counter()
    offsets = range(0, len(good), 37)
    for at in offsets:
        damaged = bytearray(good)
        damaged[at] ^= 0xFF
        for field in ("arrow", "msgpack", "json_lines"):
            try:
                send(server, **{field: bytes(damaged)})
            except grpc.RpcError as error:
                call: Any = error
                assert call.code() is grpc.StatusCode.INVALID_ARGUMENT, call.details()
                rejected[field] += 1
    assert rejected["msgpack"] == rejected["json_lines"] == len(offsets)
    # Arrow has no checksum, so a damaged value is just another value.
    assert 0 < rejected["arrow"] < len(offsets)


def test_overload_is_rejected_with_a_time_to_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    entered, leave = threading.Event(), threading.Event()
    real = LogWriter.append

    def slow(*arguments: Any) -> bool:
        entered.set()
        assert leave.wait(DEADLINE_S)
        return real(*arguments)

    monkeypatch.setattr(LogWriter, "append", slow)
    limits = EventsLimits(max_pending_bytes=100)
    with EventsServer(tmp_path, limits=limits) as server, append_stub(server) as append:
        request = pb.AppendRequest(
            stream="clicks", json_lines=b'{"n": 1, "text": "%s"}' % (b"x" * 90)
        )
        first = append.future(request, timeout=DEADLINE_S)
        assert entered.wait(DEADLINE_S)
        with pytest.raises(grpc.RpcError) as caught:
            append(request, timeout=DEADLINE_S)
        call: Any = caught.value
        assert call.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert int(dict(call.trailing_metadata())[RETRY_KEY]) > 0
        leave.set()
        assert first.result().records == 1


def test_full_disk_is_a_retryable_error(
    server: EventsServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send(server, json_lines=b'{"n": 1}')
    real = os.fdatasync

    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fdatasync", full)
    code, details = rejection(server, json_lines=b'{"n": 2}')
    assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "free some disk space" in details
    monkeypatch.setattr(os, "fdatasync", real)
    send(server, json_lines=b'{"n": 2}')
    assert read(tmp_path / "clicks") == [1, 2]


def test_append_to_a_stream_locked_by_another_writer_returns_unavailable(
    server: EventsServer, tmp_path: Path
) -> None:
    with LogWriter(tmp_path / "clicks", ManualClock()):
        code, details = rejection(server, json_lines=b'{"n": 1}')
        assert code is grpc.StatusCode.UNAVAILABLE
        assert "is already being written by" in details


def test_token_is_required_and_sent_over_tls(tmp_path: Path) -> None:
    cert, key = make_certificate(tmp_path)
    with EventsServer(
        tmp_path / "events", tokens=[TokenSource(TOKEN)], tls=Tls(cert, key)
    ) as server:
        with EventsClient(server.address, token=TOKEN, tls=Tls(ca=cert)) as client:
            client.append("clicks", {"n": 1})
        with grpc.secure_channel(
            server.address, grpc.ssl_channel_credentials(cert.read_bytes())
        ) as channel:
            append: Any = pb_grpc.EventsStub(channel).Append
            with pytest.raises(grpc.RpcError) as caught:
                append(
                    pb.AppendRequest(stream="clicks", json_lines=b'{"n": 2}'), timeout=DEADLINE_S
                )
    rejected: Any = caught.value
    assert rejected.code() is grpc.StatusCode.UNAUTHENTICATED
    assert read(tmp_path / "events" / "clicks") == [1]


def test_insecure_settings_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="set a token"):
        EventsServer(tmp_path, "0.0.0.0:0")
    with pytest.raises(SpecError, match="use the form HOST:PORT"):
        EventsServer(tmp_path, "8600")


def test_a_port_in_use_is_an_error(server: EventsServer, tmp_path: Path) -> None:
    second = EventsServer(tmp_path, server.address)
    with pytest.raises(EventsStartError, match="the port is in use"):
        second.start()
    second.stop()
