"""A stream read through its service: the same partitions and records as from its folder, whatever the service does."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import grpc
import pytest

from tests.certificates import make_certificate
from tests.conditions import until
from tests.ingest.log.chunks import numbers, read_until_idle
from tests.ingest.log.logs import numbered
from tests.ports import free_port
from tests.stopping_server import stopping_server
from trilith.base.rpc.metadata import bearer_metadata
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.ingest import events_pb2 as pb
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.errors import SourceError
from trilith.ingest.events_service.connection import EventsAddress
from trilith.ingest.events_service.served_log import ServedLogSource
from trilith.ingest.events_service.served_streams import ServedStreams
from trilith.ingest.events_service.server import EventsLimits, EventsServer
from trilith.ingest.log.retention import Retention, committed_offsets
from trilith.ingest.log.writer import LogSettings
from trilith.ingest.sources.log_source import LogSource
from trilith.ingest.stream.source import read_with_context

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.ingest.stream.events import EventChunk

pytestmark = pytest.mark.system

DEADLINE_S = 60.0
TOKEN = "a-token-of-the-test"  # noqa: S105
SMALL_SEGMENTS = LogSettings(segment_bytes=2_000, retention=Retention(size_bytes=4_000))


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EventsServer]:
    with EventsServer(tmp_path, log=SMALL_SEGMENTS) as server:
        yield server


def open_served_log(
    server: EventsServer, stream: str = "clicks", **settings: Any
) -> ServedLogSource:
    return ServedLogSource(EventsAddress(server.address), stream, **settings)


def take(chunks: Iterator[EventChunk], count: int) -> list[int]:
    """So many records of a live source, however long they take."""
    found: list[int] = []
    until_s = time.monotonic() + DEADLINE_S
    while len(found) < count:
        assert time.monotonic() < until_s, found
        found += read_until_idle(chunks)
    return found


def test_served_partitions_offsets_and_records_match_the_folder(
    server: EventsServer, tmp_path: Path
) -> None:
    """Also where the beginning of the log has been deleted."""
    log = server.streams.stream("clicks")
    for n in range(400):
        log.append(numbered(n))
    here, remote = (
        LogSource(tmp_path / "clicks", follow=False),
        open_served_log(server, follow=False),
    )
    assert list(remote.partitions()) == list(here.partitions())
    [partition] = remote.partitions()
    assert "+" in partition
    assert remote.count_records(partition) == here.count_records(partition)
    assert remote.known_columns() == here.known_columns()
    for begin in (0, 7):
        expected = numbers(here.read(partition, begin), begin)
        assert numbers(remote.read(partition, begin), begin) == expected
    assert next(iter(remote.preview(partition))).columns["n"][0].as_py() > 100


def test_columns_are_projected_by_the_service(server: EventsServer) -> None:
    server.streams.stream("clicks").append(numbered(0, 3))
    source = open_served_log(server, columns=["text", "absent"], follow=False)
    [chunk] = source.read(source.partitions()[0], 1)
    assert chunk.columns.to_pydict() == {"text": ["record 1", "record 2"], "absent": [None, None]}


def test_live_source_continues_as_records_arrive(server: EventsServer) -> None:
    source = open_served_log(server)
    [partition] = source.partitions()
    chunks = source.read(partition, 0)
    assert read_until_idle(chunks) == []
    appending = threading.Timer(0.05, server.streams.stream("clicks").append, [numbered(0, 3)])
    appending.start()
    source.wait(DEADLINE_S)
    assert take(chunks, 3) == [0, 1, 2]
    appending.join()


def test_reader_survives_a_service_restart(tmp_path: Path) -> None:
    """While it is away there is nothing new; nothing is missing, or there twice, once it is back."""
    address = f"127.0.0.1:{free_port()}"
    source, chunks = None, None
    for life in range(3):
        with EventsServer(tmp_path, address) as server:
            server.streams.stream("clicks").append(numbered(life * 10, 10))
            if source is None or chunks is None:
                source = open_served_log(server)
                chunks = source.read(source.partitions()[0], 0)
            assert take(chunks, 10) == list(range(life * 10, life * 10 + 10))
        assert read_until_idle(chunks) == []
        assert len(source.partitions()) == 1


def test_reading_deleted_records_raises_unless_skip_lost_is_set(server: EventsServer) -> None:
    log = server.streams.stream("clicks")
    log.append(numbered(0, 100))
    [old] = open_served_log(server).partitions()
    for n in range(100, 400):
        log.append(numbered(n))
    source = open_served_log(server, follow=False)
    source.match_partitions([old])
    assert source.partitions() == [old]
    with pytest.raises(SourceError, match=r"at record 50: .* were deleted; .*on_lost: skip"):
        list(source.read(old, 50))
    skipping = open_served_log(server, columns=["n"], follow=False, skip_lost=True)
    found = list(skipping.read(old, 50))
    lost = sum(chunk.skipped for chunk in found)
    assert lost > 50
    assert numbers(found, 50) == list(range(50 + lost, 400))
    # A restart rereads earlier records, but does not need them.
    resumed = read_with_context(lambda at: source.read(old, at), 50 + lost, 1_000)
    assert numbers(resumed, 50 + lost) == list(range(50 + lost, 400))


def test_records_that_a_job_still_needs_are_retained(server: EventsServer, tmp_path: Path) -> None:
    log = server.streams.stream("clicks")
    log.append(numbered(0, 100))
    source = open_served_log(server)
    [partition] = source.partitions()
    source.retain_from("job", {partition: 40})
    assert committed_offsets(tmp_path / "clicks") == {"job": 40}


def test_service_that_stops_during_a_call_is_reported_as_an_outage() -> None:
    with stopping_server() as address, pytest.raises(SourceError, match="does not respond"):
        ServedLogSource(EventsAddress(address), "clicks").known_columns()


def test_missing_service_and_missing_token_give_clear_errors(tmp_path: Path) -> None:
    unused = EventsAddress(f"127.0.0.1:{free_port()}")
    with pytest.raises(SourceError, match="does not respond; check that it is running"):
        ServedLogSource(unused, "clicks", away_s=0.0)
    with (
        EventsServer(tmp_path, tokens=[TokenSource(TOKEN)]) as server,
        pytest.raises(SourceError, match="a token is required, but none was sent"),
    ):
        open_served_log(server)


def test_open_stream_ends_when_its_token_is_revoked(tmp_path: Path) -> None:
    file = tmp_path / "reader.token"
    file.write_text(TOKEN)
    with (
        EventsServer(tmp_path / "events", tokens=[TokenSource(file=file)]) as server,
        grpc.insecure_channel(server.address) as channel,
    ):
        stream = server.streams.stream("clicks")
        stream.append(numbered(0, 3))
        request = pb.ReadRequest(stream="clicks", identity=stream.identity)
        responses = pb_grpc.EventsStub(channel).Read(
            request, timeout=60, metadata=bearer_metadata(TOKEN)
        )
        next(responses)

        file.unlink()
        until(lambda: not server._server.tokens.is_accepted(TOKEN.encode()), "it is revoked")
        stream.append(numbered(3, 6))
        with pytest.raises(grpc.RpcError, match="was revoked"):
            list(responses)


def test_a_stream_is_read_under_tls_with_a_token(tmp_path: Path) -> None:
    cert, key = make_certificate(tmp_path)
    with EventsServer(
        tmp_path / "events", tokens=[TokenSource(TOKEN)], tls=Tls(cert, key)
    ) as server:
        server.streams.stream("clicks").append(numbered(0, 3))
        source = ServedLogSource(
            EventsAddress(server.address, TOKEN, Tls(ca=cert)), "clicks", follow=False
        )
        assert numbers(source.read(source.partitions()[0], 0)) == [0, 1, 2]


def test_readers_are_limited_to_leave_capacity_for_appends(tmp_path: Path) -> None:
    """A client that takes no records holds its place up to its deadline, and none that appends."""
    limits = EventsLimits(threads=1, readers=1)
    with EventsServer(tmp_path, limits=limits) as server:
        for n in range(20):
            server.streams.stream("clicks").append(numbered(n * 10_000, 10_000))
        source = open_served_log(server)
        [partition] = source.partitions()
        identity = partition.partition("@")[2]
        with grpc.insecure_channel(server.address) as channel:
            stub: Any = pb_grpc.EventsStub(channel)
            request = pb.ReadRequest(stream="clicks", identity=identity)
            stalled = stub.Read(request, timeout=DEADLINE_S)
            next(stalled)
            rejected = stub.Read(request, timeout=DEADLINE_S)
            with pytest.raises(grpc.RpcError) as caught:
                next(rejected)
            call: Any = caught.value
            assert call.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            append = pb.AppendRequest(stream="others", json_lines=b'{"n": 1}')
            assert stub.Append(append, timeout=DEADLINE_S).records == 1
            with pytest.raises(grpc.RpcError, match="deadline of at most 300 s"):
                next(stub.Read(request))
            stalled.cancel()
            is_held = False
            while not is_held:
                with suppress(
                    grpc.RpcError
                ):  # the service may not have heard yet that the first has gone
                    next(stub.Read(request, timeout=1.0))
                    is_held = True
            # Another one gets the place once its holder's time is over.
            assert take(source.read(partition, 0), 200_000) == list(range(200_000))


def test_log_is_scanned_only_when_known_columns_is_called(
    server: EventsServer, monkeypatch
) -> None:
    server.streams.stream("clicks").append(numbered(0, 3))
    scan = Mock(return_value=["n"])
    monkeypatch.setattr(LogSource, "known_columns", scan)
    source = open_served_log(server)
    assert [source.count_records(partition) for partition in source.partitions()] == [3]
    assert scan.call_count == 0
    assert source.known_columns() == ["n"]


def test_deleted_records_are_recognized_by_their_offsets(server: EventsServer, monkeypatch) -> None:
    log = server.streams.stream("clicks")
    for n in range(400):
        log.append(numbered(n))
    # This partition starts at the oldest remaining record, so its offsets differ from the log's.
    source = open_served_log(server, follow=False)
    [partition] = source.partitions()
    error = SourceError(partition, 0, "a message that explains nothing")
    monkeypatch.setattr(ServedStreams, "read", Mock(side_effect=error))

    def is_reported_as_deleted() -> bool:
        with pytest.raises(SourceError, match="explains nothing") as raised:
            list(source.read(partition, 0))
        return raised.value.is_deleted

    assert not is_reported_as_deleted()
    for n in range(400, 800):
        log.append(numbered(n))
    assert is_reported_as_deleted()
