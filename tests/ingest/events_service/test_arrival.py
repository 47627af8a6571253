"""A record without a time gets that of its arrival, or at which a client had it, whoever it came with."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np
import pyarrow as pa
import pytest

from trilith.base.clock import ManualClock
from trilith.ingest import events_pb2 as pb
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.payload import read_records
from trilith.ingest.events_service.server import EventsServer
from trilith.ingest.sources.log_source import LogSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from pathlib import Path

NOW_US, THEN_US = 1_700_000_000_000_000, 1_600_000_000_000_000
THEN = datetime.fromtimestamp(THEN_US / 1e6, UTC)
TIME = EventTimeSpec("event_ts_us", "us")


def times(records: pa.RecordBatch) -> list[int]:
    """As a job reads them that learns from the stream."""
    rows = InputRows(records, np.empty(0, np.int64))
    found: list[int] = TIME.extract(rows).tolist()
    assert not rows.rejections
    return found


@pytest.mark.parametrize("time", [THEN_US, float(THEN_US), str(THEN_US), THEN.isoformat()])
@pytest.mark.parametrize("nothing", [None, "", "left out"])
def test_objects_without_a_time_get_the_arrival_time(time: object, nothing: object) -> None:
    other = {"user": 2} if nothing == "left out" else {"user": 2, "event_ts_us": nothing}
    objects: list[dict[str, Any]] = [{"event_ts_us": time, "user": 1}, other, {"click": 1}]
    request = pb.AppendRequest(stream="s", msgpack=msgpack.packb(objects))
    records = read_records(request, NOW_US)
    assert times(records) == [THEN_US, NOW_US, NOW_US]
    assert records["user"].to_pylist() == [1, 2, None]
    assert times(read_records(pb.AppendRequest(msgpack=msgpack.packb([other])), NOW_US)) == [NOW_US]


@pytest.mark.parametrize(
    "column",
    [
        pa.array([THEN_US, None]),
        pa.array([THEN_US, None], pa.uint64()),
        pa.array([float(THEN_US), float("nan")]),
        pa.array([str(THEN_US), None]),
        pa.array([str(THEN_US), ""]).dictionary_encode(),
        pa.array([THEN, None], pa.timestamp("ms", "UTC")),
        pa.array([THEN.replace(tzinfo=None), None], pa.timestamp("s")),
    ],
)
def test_missing_times_in_a_column_get_the_arrival_time(column: Any) -> None:
    sink = pa.BufferOutputStream()
    batch = pa.record_batch({"event_ts_us": column, "user": pa.array([1, 2])})
    with pa.ipc.new_stream(sink, batch.schema) as stream:
        stream.write_batch(batch)
    request = pb.AppendRequest(arrow=sink.getvalue().to_pybytes())
    assert times(read_records(request, NOW_US)) == [THEN_US, NOW_US]


@pytest.mark.system
def test_client_timestamps_records_on_append_and_not_on_arrival(
    tmp_path: Path,
) -> None:
    with (
        EventsServer(tmp_path, clock=ManualClock(NOW_US + 60_000_000)) as server,
        EventsClient(server.address, clock=ManualClock(NOW_US)) as client,
    ):
        client.append("clicks", [{"event_ts_us": THEN, "user": 1}, {"user": 2, "clicked": 0}])
        client.append("clicks", {"user": 3})
        client.append("clicks", pa.record_batch({"event_ts_us": pa.array([None, THEN_US])}))
    source = LogSource(tmp_path / "clicks", ["event_ts_us", "user"], follow=False)
    [partition] = source.partitions()
    found = [time for chunk in source.read(partition, 0) for time in times(chunk.columns)]
    assert found == [THEN_US, NOW_US, NOW_US, NOW_US, THEN_US]
