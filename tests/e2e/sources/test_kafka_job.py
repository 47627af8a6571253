"""A job trains on a Kafka topic as it does on a file or an event log, and resumes at its offsets."""

from __future__ import annotations

import json
import threading
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from tests.cluster.fleet.local.operated import result
from tests.e2e.jobs import job_text, write_job
from tests.ingest.kafka.broker import broker, make_topic, produce
from tests.ingest.kafka.mock_cluster import mock_cluster
from tests.ingest.log.logs import writer
from trilith.base.clock import ManualClock, SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config, resolve_plan

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.worker.metrics.progress import RunProgress

pytest.importorskip("confluent_kafka")
TIMED = {"column": "event_ts_us", "unit": "us"}
LABEL = {"column": "click"}


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    with broker() as address:
        yield address


def clicks(count: int) -> list[dict[str, Any]]:
    source = SyntheticClicks(ClickStreamSpec(count, seed=3))
    chunks = source.read(source.partitions()[0], 0)
    return [row for chunk in chunks for row in chunk.columns.to_pylist()]


@pytest.mark.slow
@pytest.mark.parametrize("model", ["logistic", "fm"])
def test_same_records_from_any_source_give_the_same_model(
    tmp_path: Path, servers: str, model: str
) -> None:
    lines = [json.dumps(record).encode() for record in clicks(5_000)]
    (tmp_path / "clicks.jsonl").write_bytes(b"\n".join(lines) + b"\n")
    topic = f"clicks-{model}"
    make_topic(servers, topic, 1)
    produce(servers, topic, lines)
    files = FileSource(find_files(str(tmp_path / "clicks.jsonl")), JsonLinesReader())
    with writer(tmp_path / "clicks") as log:
        for chunk in files.read(files.partitions()[0], 0):
            log.append(chunk.columns)
    sources = (
        {"format": "jsonl", "path": "clicks.jsonl"},
        {"format": "log", "path": "clicks"},
        {"format": "kafka", "servers": servers, "topic": topic},
    )
    found = []
    for source in sources:
        job = write_job(
            tmp_path, source=source, event_time=TIMED, label=LABEL, model={"kind": model}
        )
        with LocalRun(resolve_plan(load_job(job)), clock=ManualClock(), serve=False) as run:
            found.append(result(run, run.run()))
    assert found[0]["examples"] == 5_000
    assert found[0] == found[1] == found[2]


@pytest.mark.system
def test_the_envelope_of_a_topic_decides_which_messages_are_deletes(
    tmp_path: Path, servers: str
) -> None:
    marks = [{}, {}, {"__deleted": "true"}, {"op": "d"}, {"op": "d"}]
    records = [record | marks[n % 5] for n, record in enumerate(clicks(100))]
    make_topic(servers, "changes", 1)
    produce(servers, "changes", [json.dumps(record).encode() for record in records])

    source = {"format": "kafka", "servers": servers, "topic": "changes"}
    for envelope, examples in ((None, 80), ("none", 80), ("debezium", 60)):
        job = write_job(
            tmp_path, source=source | {"envelope": envelope}, event_time=TIMED, label=LABEL
        )
        with LocalRun(resolve_plan(load_job(job)), clock=ManualClock(), serve=False) as run:
            assert run.run().examples == examples

    job = write_job(tmp_path, source=source | {"envelope": "none", "payload": "arrow"}, label=LABEL)
    with pytest.raises(JobFileError, match="arrow messages have no envelope"):
        resolve_plan(load_job(job))


@pytest.mark.system
@pytest.mark.parametrize(
    ("train", "most_batches"),
    [({}, 3), ({"metrics": {"impression": "user_id"}}, 3), ({"workers": 2}, 200)],
    ids=["plain", "slates", "workers"],
)
def test_small_arrow_messages_make_few_batches(
    tmp_path: Path, servers: str, train: dict[str, Any], most_batches: int
) -> None:
    topic, records = f"arrow-{'-'.join(train)}", clicks(1_000)
    make_topic(servers, topic, 2)
    messages = []
    for begin in range(0, 1_000, 20):
        rows, out = pa.RecordBatch.from_pylist(records[begin : begin + 20]), pa.BufferOutputStream()
        with pa.ipc.new_stream(out, rows.schema) as stream:
            stream.write_batch(rows)
        messages.append(out.getvalue().to_pybytes())
    for partition in range(2):
        produce(servers, topic, messages[partition::2], partition)
    source = {"format": "kafka", "servers": servers, "topic": topic, "payload": "arrow"}
    job = write_job(tmp_path, source=source, event_time=TIMED, label=LABEL, train=train)
    sizes = []
    with LocalRun(
        resolve_plan(load_job(job)),
        clock=ManualClock(),
        serve=False,
        on_batch=lambda _records, batch, _probabilities: sizes.append(batch.size),
    ) as run:
        assert run.run().examples == 1_000
    # Each of the 50 messages reserves 4,096 offsets, which would be four batches.
    assert sum(sizes) == 1_000
    assert len(sizes) <= most_batches


@pytest.mark.slow
@pytest.mark.parametrize("begin", ["beginning", "end"])
def test_a_partition_that_was_never_read_keeps_its_start(tmp_path: Path, begin: str) -> None:
    lines = [json.dumps(record).encode() for record in clicks(50)]
    with mock_cluster() as cluster:
        cluster.make_topic("quiet", 3)
        produce(cluster.servers, "quiet", lines[:4], 0)
        source = {"format": "kafka", "servers": cluster.servers, "topic": "quiet", "from": begin}
        job = write_job(tmp_path, source=source, label=LABEL, store={"url": "store"})

        def train() -> int:
            with LocalRun(resolve_plan(load_job(job)), clock=SystemClock(), serve=False) as run:
                return run.run().examples

        first = 4 if begin == "beginning" else 0
        assert train() == first
        produce(cluster.servers, "quiet", lines, 1)
        assert train() == first + 50
        produce(cluster.servers, "quiet", lines, 2)
        cluster.delete_before("quiet", 2, 30)
        with pytest.raises(SourceError, match="30 messages were deleted before they were read"):
            train()


@pytest.mark.system
def test_later_run_resumes_at_the_saved_topic_offset(tmp_path: Path, servers: str) -> None:
    make_topic(servers, "later", 2)
    lines = [json.dumps(record).encode() for record in clicks(300)]
    produce(servers, "later", lines[:100])
    job = write_job(
        tmp_path,
        source={"format": "kafka", "servers": servers, "topic": "later", "follow": True},
        label=LABEL,
        store={"url": "store"},
    )

    def run_to(examples: int) -> int:
        stop = threading.Event()

        def look(progress: RunProgress) -> None:
            if progress.examples >= examples:
                stop.set()

        plan = resolve_plan(load_job(job))
        with LocalRun(plan, clock=SystemClock(), serve=False, on_progress=look) as run:
            return run.run(stop).examples

    assert run_to(100) == 100
    produce(servers, "later", lines[100:250], partition=1)
    produce(servers, "later", lines[250:])
    assert run_to(300) == 300


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ({"servers": "nowhere:1", "topic": "a", "tls": {"ca": "gone.pem"}}, r"source\.tls: .*gone"),
        ({"servers": "nowhere:1"}, r"source\.topic"),
    ],
)
def test_invalid_source_is_rejected(tmp_path: Path, source: dict[str, Any], message: str) -> None:
    text = job_text(source={"format": "kafka", **source}, label=LABEL)
    with pytest.raises(JobFileError, match=message):
        resolve_plan(parse_job(text, file="job.yaml", folder=tmp_path))


@pytest.mark.system
def test_a_column_that_no_message_has_is_rejected(tmp_path: Path, servers: str) -> None:
    make_topic(servers, "named", 1)
    produce(servers, "named", [b'{"user_id": 1, "item": 2, "click": 1}'])
    source = {"format": "kafka", "servers": servers, "topic": "named"}
    with pytest.raises(JobFileError, match=r"no record has a column item_id, did you mean item\?"):
        resolve_plan(
            parse_job(job_text(source=source, label=LABEL), file="job.yaml", folder=tmp_path)
        )


def test_replay_requires_a_rereadable_source() -> None:
    source = {"format": "kafka", "servers": "127.0.0.1:1", "topic": "clicks"}
    job = job_text(source=source, event_time=TIMED, label=LABEL, train={"replay": 0.1})
    with pytest.raises(JobFileError, match=r"train\.replay.*train on a log.*or leave replay out"):
        resolve_job_config(parse_job(job))
