"""Several joiners share topics: each reads only its own partitions if that is safe, and all of them otherwise."""

from __future__ import annotations

import json
import time
import uuid
from collections import Counter
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest
from typer.testing import CliRunner

from tests.conditions import DEADLINE_S
from tests.e2e.jobs import write_job
from tests.ingest.joiner.reference import Action, Impression
from tests.ingest.kafka.broker import CALL_TIMEOUT_S, broker, make_topic, produce
from tests.more import extra_cases
from trilith.cli.app import app
from trilith.ingest.errors import SinkError
from trilith.ingest.joiner import inputs
from trilith.ingest.joiner.process import JoinerProcess
from trilith.ingest.joiner.store import JoinState, JoinStore, PendingChanges, read_saved_state
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.partitioners import LIBRDKAFKA_NAMES, key_hashes
from trilith.ingest.kafka.producer import TopicProducer
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource
from trilith.job import load_job
from trilith.job.opening.join import open_join

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

kafka = pytest.importorskip("confluent_kafka")
pytestmark = pytest.mark.system

S = 1_000_000
# Request IDs of many lengths, since the hash treats the last bytes separately.
SHOWN = [Impression("é" * (i // 2 % 3) + str(7 ** (i // 2)), i % 2, i * S) for i in range(60)]
ACTED = [
    Action(impression.request_id, impression.item, impression.event_ts_us + S, "click")
    for impression in SHOWN[::3]
]
CLICKED = {(action.request_id, action.item) for action in ACTED}
EXPECTED = Counter(
    (
        impression.request_id,
        impression.item,
        int((impression.request_id, impression.item) in CLICKED),
    )
    for impression in SHOWN
)


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    with broker() as address:
        yield address


@dataclass
class Loop:
    """The topics and the job file of two joiners."""

    servers: str
    folder: Path
    partitioner: Any = "murmur2"
    partitions: tuple[int, int, int] = (4, 2, 4)

    def __post_init__(self) -> None:
        self.topics = {
            name: f"{name}-{uuid.uuid4().hex}" for name in ("impressions", "actions", "examples")
        }
        for topic, count in zip(self.topics.values(), self.partitions, strict=True):
            make_topic(self.servers, topic, count)

    def job(self, **keys: Any) -> Path:
        settings = {"servers": self.servers, "partitioner": self.partitioner}
        join = {"kafka": settings, "labels": {"click": {"window": "10s"}}, **self.topics, **keys}
        return write_job(self.folder, join=join, cluster={"workers": 4})

    def send(self, stream: str, records: Sequence[Any], partition: int | None = None) -> None:
        """Send records to one partition, or by their key as any client of Kafka does."""
        values = [json.dumps(asdict(record)).encode() for record in records]
        if partition is not None:
            produce(self.servers, self.topics[stream], values, partition)
            return
        producer = kafka.Producer(
            {"bootstrap.servers": self.servers, "partitioner": LIBRDKAFKA_NAMES[self.partitioner]}
        )
        for record, value in zip(records, values, strict=True):
            producer.produce(self.topics[stream], value, key=record.request_id)
        assert producer.flush(CALL_TIMEOUT_S) == 0

    def join(self, *parts: int) -> None:
        for part in parts:
            result = CliRunner().invoke(
                app, ["join", str(self.job()), "--to-end", "--part", f"{part + 1}/2"]
            )
            assert result.exit_code == 0, result.output

    def state_folder(self, part: int) -> Path:
        return self.folder / "events" / ".joined" / self.topics["examples"] / f"joiner-{part}-of-2"

    def read_by(self, part: int) -> list[list[int]]:
        """Return the partitions of impressions and of actions that a joiner has read."""
        positions = read_saved_state(self.state_folder(part)).positions
        return [
            sorted(int(name.rpartition("/")[2]) for name in positions[stream])
            for stream in ("impressions", "actions")
        ]

    def rows(self, stream: str, payload: Any = "json") -> list[list[dict[str, Any]]]:
        source = KafkaTopicSource(
            KafkaTopic(self.servers, self.topics[stream]), KafkaSettings(payload, follow=False)
        )
        return [
            [row for chunk in source.read(name, 0) for row in chunk.columns.to_pylist()]
            for name in source.partitions()
        ]

    def examples(self) -> Counter[tuple[str, int, int]]:
        return Counter(
            (row["request_id"], row["item"], row["click"])
            for rows in self.rows("examples")
            for row in rows
        )


def owner(record: Impression | Action) -> int:
    return int(key_hashes(pa.record_batch({"key": [record.request_id]}), "key", "murmur2")[0]) % 2


@pytest.mark.parametrize("partitioner", ["murmur2", *extra_cases(["crc32"])])
def test_each_joiner_reads_only_its_partitions_of_keyed_topics(
    servers: str, tmp_path: Path, partitioner: str
) -> None:
    loop = Loop(servers, tmp_path, partitioner)
    loop.send("impressions", SHOWN)
    loop.send("actions", ACTED)
    loop.join(0, 1, 0)
    assert [loop.read_by(0), loop.read_by(1)] == [[[0, 2], [0]], [[1, 3], [1]]]
    assert loop.examples() == EXPECTED
    requests = [{row["request_id"] for row in rows} for rows in loop.rows("examples")]
    assert all(requests)
    assert sum(map(len, requests)) == len(SHOWN) // 2
    loop.partitioner = "crc32" if partitioner == "murmur2" else "murmur2"
    result = CliRunner().invoke(app, ["join", str(loop.job()), "--to-end", "--part", "1/2"])
    assert "restore join.kafka.partitioner" in result.output


@pytest.mark.parametrize("first", [1, *extra_cases([0])])
def test_actions_without_keys_are_read_by_all_joiners(
    servers: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, first: int
) -> None:
    """All actions are in the partition of joiner 0, so joiner 1 sees nothing wrong in its own."""
    loop = Loop(servers, tmp_path)
    loop.send("impressions", SHOWN)
    loop.send("actions", ACTED, 0)
    loop.join(first, 1 - first)
    assert [loop.read_by(0), loop.read_by(1)] == [[[0, 2], [0, 1]], [[1, 3], [0, 1]]]
    assert loop.examples() == EXPECTED
    assert "Use request_id as the message key" in caplog.text


def test_action_in_the_wrong_partition_reaches_the_joiner_that_owns_it(
    servers: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inputs, "_POLL_EVERY_S", 0.1)
    loop = Loop(servers, tmp_path)
    job = load_job(loop.job(lateness="1h"))
    stray = next(action for action in ACTED if owner(action) == 1)
    with ExitStack() as stack:
        joiners = [
            stack.enter_context(JoinerProcess(stack.enter_context(open_join(job, part, 2))))
            for part in range(2)
        ]
        loop.send("impressions", SHOWN)
        loop.send("actions", [action for action in ACTED if action != stray])
        loop.send("actions", [stray], 0)
        # A joiner waits for its input, so the pauses of until() would only add time.
        deadline_s = time.monotonic() + DEADLINE_S
        while sum(joiner.counts.actions for joiner in joiners) != len(ACTED):
            assert time.monotonic() < deadline_s, "joiner 1 has not read the partition of joiner 0"
            for joiner in joiners:
                joiner.process_next_chunk()
        for joiner in joiners:
            joiner.commit()
    loop.join(0, 1)
    assert loop.examples() == EXPECTED


def test_partitions_that_cannot_be_shared_evenly_are_read_by_all(
    servers: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    loop = Loop(servers, tmp_path, partitions=(3, 1, 2))
    loop.send("impressions", SHOWN)
    loop.send("actions", ACTED)
    loop.join(0, 1)
    assert loop.examples() == EXPECTED
    assert "3 partitions are not a multiple of the 2 joiners" in caplog.text
    assert "has 2 partition(s), so only as many workers train" in caplog.text
    with (
        pytest.raises(SinkError, match=r"lower join\.partitions"),
        open_join(load_job(loop.job(partitions=4)), 0, 2),
    ):
        pass


def test_joiners_of_an_earlier_release_keep_their_request_partitioning(
    servers: str, tmp_path: Path
) -> None:
    loop = Loop(servers, tmp_path)
    for part in range(2):
        store = JoinStore(loop.state_folder(part))
        store.commit(JoinState(), PendingChanges(), None, newest=0, full=[], oldest_us=0)
        store.close()
    loop.send("impressions", SHOWN)
    loop.send("actions", ACTED)
    loop.join(0, 1)
    assert loop.read_by(0) == [[0, 1, 2, 3], [0, 1]]
    assert read_saved_state(loop.state_folder(0)).partitioner is None
    assert loop.examples() == EXPECTED


@pytest.mark.parametrize("payload", ["json", "arrow"])
def test_servers_write_impressions_to_the_partition_of_their_request(
    servers: str, tmp_path: Path, payload: Any
) -> None:
    loop = Loop(servers, tmp_path, partitions=(2, 1, 1))
    producer = TopicProducer(KafkaTopic(servers, loop.topics["impressions"]), payload, "request_id")
    producer.append(pa.RecordBatch.from_pylist([asdict(impression) for impression in SHOWN]))
    found = [[row["request_id"] for row in rows] for rows in loop.rows("impressions", payload)]
    assert found == [
        [impression.request_id for impression in SHOWN if owner(impression) == part]
        for part in range(2)
    ]
