"""Measure the throughput of live sources (the embedded log, followed files and Kafka) and of the joiner.

    python -m benchmarks.streams [--quick] [--json FILE]

*_vs_*: records per second of a Trilith source, relative to the underlying reader, as medians over alternating rounds.

log_vs_arrow: the embedded log, written in appends of 8,192 records, versus pyarrow on an Arrow file, both from the page cache.
follow_vs_pyarrow, follow_csv_vs_pyarrow: followed JSON Lines and CSV files versus pyarrow.
kafka_vs_consumer: a JSON topic versus confluent_kafka with json.loads. kafka_vs_messages: the same without parsing.

events_append_per_s: durable single-record appends per second from 1 and 16 threads, directly and through the events service.
The baseline writes and syncs the same bytes to a file on the same disk.
client_records_per_s: throughput of one EventsClient, which batches records. joiner_*: see benchmarks.joiner.
"""

from __future__ import annotations

import json
import os
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import msgpack
import pyarrow as pa
import pyarrow.ipc

from benchmarks.harness import finish, median, notify, parse_options, seconds
from benchmarks.joiner import measure_joiner
from benchmarks.sources import SCHEMA, clicks, plain_csv, plain_json, write
from tests.ingest.kafka.broker import broker, make_topic, produce
from trilith.base.clock import SystemClock
from trilith.ingest import events_pb2 as pb
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.server import EventsServer
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource
from trilith.ingest.log.writer import LogWriter
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.harness import Figures
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.source import Source

_BATCH = 8_192
_PRODUCERS = 16
_RECORD = {"user": "u4711", "item": 1234, "price": 9.5, "click": 1}


def arrow_reader(path: Path) -> int:
    """Every batch of an Arrow file, read into memory."""
    with pa.OSFile(str(path), "rb") as file:
        batches = pa.ipc.open_file(file)
        return sum(batches.get_batch(i).num_rows for i in range(batches.num_record_batches))


def log_reader(folder: Path, columns: list[str]) -> int:
    """Every chunk of a log."""
    source = LogSource(folder, columns, follow=False)
    [partition] = source.partitions()
    return sum(len(chunk.offsets) for chunk in source.read(partition, 0))


def measure_log_reads(folder: Path, records: int, rounds: int, metrics: Figures) -> None:
    """A log against an Arrow file with the same records."""
    table = clicks(records)
    file, log = folder / "clicks.arrow", folder / "clicks"
    with pa.ipc.new_file(str(file), table.schema) as arrow:
        arrow.write_table(table, _BATCH)
    with LogWriter(log, SystemClock()) as writer:
        for batch in table.to_batches(_BATCH):
            writer.append(batch)
    names = table.column_names
    if (arrow_reader(file), log_reader(log, names)) != (records, records):  # also warms both up
        raise RuntimeError("not every record was read")
    times = [(seconds(arrow_reader, file), seconds(log_reader, log, names)) for _ in range(rounds)]
    arrow_s, log_s = (median(list(column)) for column in zip(*times, strict=True))
    notify(
        f"{records:,} records: arrow {records / arrow_s / 1e6:.1f} M/s, log {records / log_s / 1e6:.1f}"
    )
    metrics["log_vs_arrow"] = arrow_s / log_s
    metrics["log_records_per_s"] = records / log_s


def measure_followed_files(folder: Path, records: int, rounds: int, metrics: Figures) -> None:
    """Followed text files against pyarrow's readers."""
    write(clicks(records), folder)
    kinds: tuple[tuple[str, str, Reader, Callable[[Path], int]], ...] = (
        ("follow_vs_pyarrow", "clicks.jsonl", JsonLinesReader(select=SCHEMA.names), plain_json),
        ("follow_csv_vs_pyarrow", "clicks.csv", DelimitedReader(select=SCHEMA.names), plain_csv),
    )
    for name, file, reader, plain in kinds:
        path = folder / file

        def followed(path: Path = path, reader: Reader = reader) -> int:
            return live_reader(FollowedFiles(reader, partial(find_files, str(path))))

        metrics[name] = compare(name, partial(plain, path), followed, rounds)


def measure_kafka_reads(records: int, rounds: int, metrics: Figures) -> None:
    """A Kafka topic against the plain consumer."""
    from confluent_kafka import Consumer, TopicPartition

    values = [json.dumps(record).encode() for record in clicks(records).to_pylist()]
    with broker() as servers:
        make_topic(servers, "clicks", 1)
        produce(servers, "clicks", values)
        topic = KafkaTopic(servers, "clicks")

        def consumer(use: Callable[[Any], object]) -> int:
            plain = Consumer(topic.consumer_settings())
            plain.assign([TopicPartition("clicks", 0, 0)])
            found = 0
            while found < records:
                for message in plain.consume(10_000, 0.05):
                    if message.error() is None:
                        use(message.value())
                        found += 1
            plain.close()
            return found

        def source() -> int:
            view = KafkaSettings(columns=tuple(SCHEMA.names), follow=False)
            return live_reader(KafkaTopicSource(topic, view))

        metrics["kafka_vs_consumer"] = compare(
            "kafka_vs_consumer", partial(consumer, json.loads), source, rounds
        )
        metrics["kafka_vs_messages"] = compare(
            "kafka_vs_messages", partial(consumer, len), source, rounds
        )


def live_reader(source: Source) -> int:
    """Every chunk up to the present end."""
    [partition] = source.partitions()
    found = 0
    for chunk in source.read(partition, 0):
        if chunk.is_idle_marker:
            break
        found += len(chunk.offsets)
    return found


def compare(name: str, plain: Callable[[], int], ours: Callable[[], int], rounds: int) -> float:
    """How fast ours is against the plain reader."""
    if plain() != ours():  # also warms both up
        raise RuntimeError(f"{name}: not every record was read")
    times = [(seconds(plain), seconds(ours)) for _ in range(rounds)]
    plain_s, ours_s = (median(list(column)) for column in zip(*times, strict=True))
    notify(f"{name}: {plain_s / ours_s:.2f}")
    return plain_s / ours_s


def calls_per_s(append: Callable[[int], object], producers: int, duration_s: float) -> float:
    """Calls a second of so many threads, each of which waits for one before the next."""
    end_s = time.perf_counter() + duration_s
    done = [0] * producers

    def produce(number: int) -> None:
        while time.perf_counter() < end_s:
            append(number)
            done[number] += 1

    threads = [threading.Thread(target=produce, args=(number,)) for number in range(producers)]
    begin_s = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sum(done) / (time.perf_counter() - begin_s)


def measure_appends(folder: Path, duration_s: float, rounds: int, metrics: Figures) -> None:
    """Durable appends against the disk's own sync."""
    record = pa.RecordBatch.from_pylist([_RECORD])
    request = pb.AppendRequest(stream="served", msgpack=msgpack.packb([_RECORD]))
    fd = os.open(folder / "plain", os.O_RDWR | os.O_CREAT)
    position = 0

    def sync(_: int) -> None:
        nonlocal position
        os.pwrite(fd, bytes(600), position)
        os.fdatasync(fd)
        position += 600

    with (
        LogWriter(folder / "log", SystemClock()) as log,
        EventsServer(folder) as server,
        grpc.insecure_channel(server.address) as channel,
    ):
        call: Any = pb_grpc.EventsStub(channel).Append
        kinds: dict[str, tuple[Callable[[int], object], int]] = {
            "fsync_per_s": (sync, 1),
            "log_append_per_s_1": (lambda _: log.append(record), 1),
            "log_append_per_s_16": (lambda _: log.append(record), _PRODUCERS),
            "events_append_per_s_1": (lambda _: call(request), 1),
            "events_append_per_s_16": (lambda _: call(request), _PRODUCERS),
        }
        found: dict[str, list[float]] = {name: [] for name in kinds}
        for _ in range(rounds):
            for name, (append, producers) in kinds.items():
                found[name].append(calls_per_s(append, producers, duration_s))
        metrics |= {name: median(rates) for name, rates in found.items()}
        for name in kinds:
            if name != "fsync_per_s":
                ratios = [a / b for a, b in zip(found[name], found["fsync_per_s"], strict=True)]
                metrics[name.replace("per_s", "vs_fsync")] = median(ratios)
        with EventsClient(server.address) as client:
            records = round(100_000 * duration_s)
            took_s = seconds(_append_all, client, records)
        metrics["client_records_per_s"] = records / took_s
    os.close(fd)
    single = log_reader(folder / "log", list(_RECORD))
    metrics["single_records_per_s"] = single / seconds(log_reader, folder / "log", list(_RECORD))


def _append_all(client: EventsClient, records: int) -> None:
    for _ in range(records):
        client.append("collected", _RECORD)
    client.flush()


def main() -> None:
    """Run it."""
    options = parse_options(__doc__ or "", needs=("confluent_kafka",))
    quick, metrics = options.quick, dict[str, float]()
    # Not in /tmp, which may be memory.
    with tempfile.TemporaryDirectory(dir=Path.cwd()) as folder:
        path = Path(folder)
        measure_log_reads(path, 100_000 if quick else 4_000_000, 3 if quick else 11, metrics)
        measure_followed_files(path, 50_000 if quick else 500_000, 3 if quick else 7, metrics)
        measure_kafka_reads(50_000 if quick else 300_000, 3 if quick else 7, metrics)
        measure_appends(path, 0.3 if quick else 2.0, 1 if quick else 5, metrics)
    measure_joiner(quick=quick, metrics=metrics)
    finish(options, metrics)


if __name__ == "__main__":
    main()
