"""Retention may delete any message that was read, but no other."""

from __future__ import annotations

import json
import threading
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import MockCluster
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.sink import KafkaSink
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource
from trilith.ingest.sources.drawn_negatives import DrawSection, NegativeSampler
from trilith.ingest.stream.event_times import iter_timed_chunks
from trilith.model.assembly.event_time import EventTimeSpec

if TYPE_CHECKING:
    from trilith.ingest.stream.source import Source

pytest.importorskip("confluent_kafka")
pytestmark = pytest.mark.system

DAY_US = 86_400_000_000


def open_source(broker: MockCluster, **settings: Any) -> KafkaTopicSource:
    view = KafkaSettings(columns=("item", "time"), **{"follow": False, **settings})
    return KafkaTopicSource(KafkaTopic(broker.servers, "clicks"), view)


def resume(source: Source, begin: int) -> list[int]:
    read = partial(source.read, "clicks/0")
    chunks = iter_timed_chunks(read, begin, EventTimeSpec("time", "us"), DAY_US)
    return [offset for timed in chunks for offset in timed.chunk.offsets.tolist()]


@pytest.mark.parametrize("oldest", [1_500, 2_000, 2_001])
def test_job_resumes_unless_an_unread_message_was_deleted(
    oldest: int, caplog: pytest.LogCaptureFixture
) -> None:
    broker = MockCluster()
    broker.make_topic("clicks")
    rows = [json.dumps({"item": n, "time": 20_000 * DAY_US + n}).encode() for n in range(2_100)]
    for begin, end in ((0, oldest), (oldest, len(rows))):
        produce(broker.servers, "clicks", rows[begin:end])
    broker.delete_before("clicks", 0, oldest)
    skipping = open_source(broker, skip_lost=True)
    skipping.resume({"clicks/0": 2_000}, None)
    assert resume(skipping, 2_000) == [*range(max(oldest, 2_000), 2_100)]
    warning = "clicks/0: skipping 1 messages that were deleted unread"
    # Threads of earlier tests may still log that their brokers are gone.
    logged = [record.message for record in caplog.records if record.thread == threading.get_ident()]
    assert logged == ([warning] if oldest > 2_000 else [])
    source = open_source(broker)
    if oldest > 2_000:
        with pytest.raises(SourceError, match="at record 2000: the next 1 messages were deleted"):
            resume(source, 2_000)
        return
    assert resume(source, 2_000) == [*range(2_000, 2_100)]
    # Each click takes two offsets, and its negative is drawn from earlier clicks.
    sampled = NegativeSampler(source, DrawSection(columns=("item",), per_record=1, pool=1_000))
    assert [at // 2 for at in resume(sampled, 4_000) if at % 2 == 0] == [*range(2_000, 2_100)]


@pytest.mark.parametrize("follow", [False, True])
def test_deleted_marker_of_the_last_transaction_is_no_loss(follow: bool) -> None:
    broker = MockCluster()
    broker.make_topic("clicks")
    sink = KafkaSink(KafkaTopic(broker.servers, "clicks"), "joiner")
    sink.append(pa.record_batch({"item": [1, 2, 3]}), 1)
    reached = 0
    for chunk in open_source(broker, follow=follow).read("clicks/0", 0):
        reached = chunk.span.end
        if chunk.is_idle_marker and not chunk.is_silent:
            break
    assert reached == 4
    broker.delete_before("clicks", 0, 4)
    sink.append(pa.record_batch({"item": [4]}), 2)
    chunks = open_source(broker).read("clicks/0", reached)
    assert [item for chunk in chunks for item in chunk.columns["item"].to_pylist()] == [4]
