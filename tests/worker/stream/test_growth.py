"""The stream's memory is bounded in bytes, and its work is linear in the number of overlapping partitions."""

import tempfile
from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.worker.stream.test_live_streams import GrowingSource
from tests.worker.stream.test_merge import feeds_of, reference_order
from tests.worker.streams import TIMED, UNTIMED, ListSource, order_of, timed_source
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.stream import event_times, spill
from trilith.ingest.stream.events import EventChunk
from trilith.ingest.stream.prefetch import Prefetcher
from trilith.model.assembly.label_delay import LabelDelay
from trilith.worker.pacing import window_buffer
from trilith.worker.stream import batching, delayed, merge, merge_buffer, slates
from trilith.worker.stream.delayed import DelayedReader
from trilith.worker.stream.merge_buffer import MergeBuffer
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.pacing import BatchingRules
from trilith.worker.stream.reader import StreamReader
from trilith.worker.stream.shared_stream import SharedStream


class LongSource(ListSource):
    """A source whose records have a string of 1,000 bytes."""

    def chunk(self, partition, begin, end):
        chunk = super().chunk(partition, begin, end)
        texts = pa.array(["x" * 1_000] * chunk.columns.num_rows)
        return replace(chunk, columns=chunk.columns.append_column("text", texts))


def interleaved(partitions, records):
    owners = np.random.default_rng(0).integers(0, partitions, records)
    return {f"p{number}": np.flatnonzero(owners == number).tolist() for number in range(partitions)}


def merged(source, **options):
    feeds = feeds_of(source, {}, {name: times[0] for name, times in source.times.items()})
    return merge.merge_by_event_time(feeds, 0, **options)


def test_many_overlapping_partitions_are_merged_in_few_steps_and_opened_once(monkeypatch):
    source = timed_source(interleaved(100, 20_000), [1_000])
    source.read = Mock(wraps=source.read)
    visits = count()
    take = MergeBuffer.take_up_to
    monkeypatch.setattr(MergeBuffer, "take_up_to", lambda *args: (next(visits), take(*args))[1])

    pieces = list(merged(source, waiting_records=5_000))
    assert np.concatenate([piece.event_ts_us for piece in pieces]).tolist() == list(range(20_000))
    assert source.read.call_count == 100
    assert next(visits) < 20_000 / 10

    # A batch lists only its own partitions, and knows its records' offsets.
    piece = max(pieces, key=lambda piece: piece.end - piece.begin)
    parts = [part for _, part in piece.split_every(16)]
    assert max(len(part.partitions) for part in parts) <= 16
    assert order_of(parts) == order_of([piece])
    assert piece.sources()[1].tolist() == piece.columns["value"].to_pylist()


def test_the_merge_reads_again_if_it_has_no_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    times = interleaved(5, 100)
    pieces = list(merged(timed_source(times, [9]), most_open=1, waiting_records=10))
    earliest = {name: times[name][0] for name in times}
    assert order_of(pieces) == reference_order(times, frozenset(), {}, earliest)


def test_partitions_with_large_chunks_do_not_stay_open(monkeypatch):
    monkeypatch.setattr(merge, "CHUNK_BYTES", 100_000)
    monkeypatch.setattr(merge, "_OPEN_BYTES", 200_000)
    times = interleaved(20, 2_000)
    source = LongSource({name: len(times[name]) for name in times}, [100], times=times)

    before = pa.total_allocated_bytes()
    assert max(pa.total_allocated_bytes() - before for _ in merged(source)) < 600_000
    assert source.most_open <= 3


def follow_overlapping_files(folder, records, suffix="jsonl"):
    """Return the batches of 20 followed files with records of 1,000 bytes. The stream ends once it is idle."""
    text = "x" * 1_000
    for name, times in interleaved(20, records).items():
        if suffix == "csv":
            lines = ["ts,text\n", *(f"{10**15 + time},{text}\n" for time in times)]
        else:
            lines = [f'{{"ts": {10**15 + time}, "text": "{text}"}}\n' for time in times]
        (folder / f"{name}.{suffix}").write_text("".join(lines))

    file_reader = (DelimitedReader if suffix == "csv" else JsonLinesReader)(chunk_rows=100)
    source = FollowedFiles(file_reader, lambda: find_files(f"{folder}/*.{suffix}"))
    source.check_files({}, 0)
    reader = StreamReader(source, TIMED, columns=("ts",), batch_size=50, is_over=lambda: True)
    return reader.read(source.partitions(), ())


@pytest.mark.parametrize("suffix", ["jsonl", "csv"])
def test_followed_files_that_overlap_take_bounded_memory(tmp_path, monkeypatch, suffix):
    monkeypatch.setattr(merge, "CHUNK_BYTES", 100_000)
    monkeypatch.setattr(merge, "_OPEN_BYTES", 200_000)

    before = pa.total_allocated_bytes()
    times = []
    for batch in follow_overlapping_files(tmp_path, 5_600, suffix):
        assert pa.total_allocated_bytes() - before < 1_000_000
        times += (batch.event_ts_us - 10**15).tolist()
    assert times == list(range(5_600))


@pytest.mark.parametrize("is_deleted", [True, False], ids=["deleted", "rotated"])
@pytest.mark.parametrize(
    ("module", "spilled_bytes"),
    [(merge, 1 << 30), (merge, 1_000), (spill, 200_000), (spill, 0)],
    ids=["space for all", "small shares", "disk fills up", "full disk"],
)
def test_followed_files_that_vanish_lose_no_records(
    tmp_path, monkeypatch, caplog, is_deleted, module, spilled_bytes
):
    monkeypatch.setattr(merge, "CHUNK_BYTES", 1_000_000)
    monkeypatch.setattr(merge, "_OPEN_BYTES", 0)
    monkeypatch.setattr(merge_buffer, "DEFAULT_CHUNK_ROWS", 100)
    monkeypatch.setattr(module, "MOST_SPILLED_BYTES", spilled_bytes)
    batches = follow_overlapping_files(tmp_path, 5_600)
    times = [next(batches).event_ts_us for _ in range(10)]
    for path in list(tmp_path.iterdir()):
        if is_deleted:
            path.unlink()
        else:
            path.rename(f"{path}.1")
            path.touch()

    times += [batch.event_ts_us for batch in batches]
    assert (np.concatenate(times) - 10**15).tolist() == list(range(5_600))
    assert not caplog.records


@pytest.mark.parametrize("trait", ["needs_saved_names", "has_retention"])
def test_live_partitions_of_kafka_and_of_event_logs_do_not_read_ahead(monkeypatch, trait):
    monkeypatch.setattr(merge, "_OPEN_BYTES", 0)
    put = Mock(return_value=None)
    monkeypatch.setattr(spill.Spill, "put", put)
    times = interleaved(3, 90)
    sizes = {name: len(times[name]) for name in times}
    source = GrowingSource(sizes, times=times, there=sizes)
    setattr(source, trait, True)

    reader = StreamReader(source, TIMED, columns=("ts",), batch_size=90, is_over=lambda: True)
    assert [batch.end for batch in reader.read(list(times), ())] == [90]
    put.assert_not_called()


@pytest.mark.parametrize("chunk", [1, 7, 1_000])
@pytest.mark.parametrize("begin", [0, 50])
def test_a_huge_slate_is_cut_at_its_bytes_for_any_chunks(monkeypatch, caplog, chunk, begin):
    monkeypatch.setattr(batching, "CHUNK_BYTES", 10_000)
    monkeypatch.setattr(slates, "CHUNK_BYTES", 10_000)
    monkeypatch.setattr(slates, "_SLATE_BYTES", 50_000)
    source = LongSource({"p": 220}, [chunk])
    reader = StreamReader(
        source,
        UNTIMED,
        columns=("value",),
        batch_size=4,
        slate_keys=lambda columns: np.ones(columns.num_rows, np.uint64),
    )

    ends = []
    for batch in reader.read(["p"], [{"p": begin}], place=begin):
        assert source.reached["p"] <= batch.end + 20 + chunk
        ends.append(batch.end)
    assert ends == [*range(begin + 50, 220, 50), 220]
    assert caplog.text.count("so some are trained on in parts") == 1


def read_with_delay(source, delay_us, state=None):
    reader = DelayedReader(
        source,
        TIMED,
        delay=LabelDelay(delay_us=delay_us),
        folder=None,
        columns=("value",),
        batch_size=32,
    )
    return reader.read(source.partitions(), [state or {}])


def set_aside_early(monkeypatch):
    monkeypatch.setattr(delayed, "CHUNK_BYTES", 20_000)
    monkeypatch.setattr(spill, "CHUNK_BYTES", 50_000)
    monkeypatch.setattr(spill, "_LONG_RECORD_BYTES", 100)


def test_long_records_wait_for_their_labels_on_disk_and_return_in_bounded_parts(monkeypatch):
    source = LongSource({"p": 2_000}, [50], frozenset([7]), times={"p": range(2_000)})
    # Half of the labels are still due at the end of the log, where they are all released at once.
    expected = [
        (batch.spans, batch.columns.to_pylist()) for batch in read_with_delay(source, 1_000)
    ]
    set_aside_early(monkeypatch)

    before = pa.total_allocated_bytes()
    for batch, (spans, rows) in zip(read_with_delay(source, 1_000), expected, strict=True):
        assert pa.total_allocated_bytes() - before < 700_000
        assert batch.spans == spans
        assert batch.columns.to_pylist() == rows


class ChangingSource(ListSource):
    """A source with short and long records, whose column `id` has numbers in some chunks and strings in others."""

    def chunk(self, partition, begin, end):
        chunk = super().chunk(partition, begin, end)
        offsets = chunk.offsets.tolist()
        texts = pa.array([str(offset) * (300 if offset % 3 else 1) for offset in offsets])
        ids = pa.array(offsets).cast("string" if (begin // 100 + len(partition)) % 2 else "int64")
        columns = chunk.columns.append_column("text", texts).append_column("id", ids)
        return replace(chunk, columns=columns)


@pytest.mark.parametrize("state", [{}, {"p": 500, "qq": 500}], ids=["start", "restart"])
def test_waiting_on_disk_changes_no_record(monkeypatch, state):
    times = {"p": range(0, 1_600, 2), "qq": range(1, 1_600, 2)}
    source = ChangingSource({"p": 800, "qq": 800}, [50], times=times)

    def read_rows():
        return [
            (batch.spans, [row | {"id": str(row["id"])} for row in batch.columns.to_pylist()])
            for batch in read_with_delay(source, 700, state)
        ]

    expected = read_rows()
    set_aside_early(monkeypatch)
    monkeypatch.setattr(delayed, "MEMORY_BYTES", 0)
    assert read_rows() == expected


def test_long_records_need_a_temporary_folder_only_if_many_wait(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    set_aside_early(monkeypatch)
    source = LongSource({"p": 2_000}, [50], times={"p": range(2_000)})
    assert list(read_with_delay(source, 10))[-1].end == 4_000

    with pytest.raises(SourceError, match=r"cannot hold labels back: .* set TMPDIR"):
        list(read_with_delay(source, 1_000))


def test_the_check_of_event_times_does_not_hold_the_records_that_it_reads_ahead(monkeypatch):
    monkeypatch.setattr(event_times, "CHUNK_BYTES", 100_000)
    source = LongSource({"p": 2_000}, [50], times={"p": range(10**15, 10**15 + 2_000)})

    before = pa.total_allocated_bytes()
    values = []
    for timed in event_times.iter_timed_chunks(lambda at: source.read("p", at), 0, TIMED, 10**9):
        assert source.reached["p"] > 1_000
        assert pa.total_allocated_bytes() - before < 400_000
        values += timed.chunk.columns["value"].to_pylist()
    assert values == list(range(2_000))


def expected_ends(sizes, batch_size, most_bytes):
    ends = []
    begin = 0
    for end in range(1, len(sizes)):
        if end - begin == batch_size or sum(sizes[begin : end + 1]) > most_bytes:
            ends.append(end)
            begin = end
    return [*ends, len(sizes)]


@given(
    sizes=st.lists(st.sampled_from([0, 10, 40, 100, 150]), min_size=1, max_size=30),
    chunk=st.integers(1, 30),
    batch_size=st.integers(1, 8),
)
def test_batches_end_at_the_same_bytes_for_any_chunks(sizes, chunk, batch_size):
    def pieces():
        for begin in range(0, len(sizes), chunk):
            rows = pa.record_batch({"text": ["x" * size for size in sizes[begin : begin + chunk]]})
            times = np.zeros(len(rows), np.int64)
            yield MicroBatch.from_chunk(EventChunk.from_rows("p", begin, rows), times, begin)

    expected = expected_ends(sizes, batch_size, 100)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batching, "CHUNK_BYTES", 100)
        patch.setattr(window_buffer, "CHUNK_BYTES", 100)

        groups = batching.iter_batches(pieces(), 0, lambda _: batch_size, at_once=3)
        ends = [part.end for group in groups for _, part in group.split_every(batch_size)]
        assert ends == expected
        slates = batching.iter_slate_batches(pieces(), lambda _: batch_size, None)
        assert [batch.end for batch in slates] == expected

        rules = BatchingRules(lambda batch: batch.event_ts_us, lambda _: batch_size, None, None, 0)
        buffer = window_buffer.WindowBuffer(rules)
        for piece in pieces():
            buffer.add(piece)
        assert [buffer.take(Mock(end=1, batch_size=None)).end for _ in expected] == expected


@pytest.mark.system
def test_the_prefetcher_stops_at_its_bytes():
    with Prefetcher(iter(range(50)), depth=40, most_bytes=30, size_of=lambda _: 10) as prefetcher:
        assert prefetcher.peek(20, 60.0) == ([0, 1, 2], False)
        assert list(prefetcher) == list(range(50))


def test_a_shared_stream_leads_by_at_most_its_bytes():
    stream = SharedStream(
        iter(range(50)),
        followers=2,
        most_ahead=40,
        most_bytes=30,
        size_of=lambda _: 10,
        at_once=8,
        processor_s=lambda: 0.0,
    )
    leader = stream.iter_for_follower(0, lambda: False)
    assert next(leader) == 0
    assert stream._last.item == 2

    stream.remove_follower(1)
    assert list(leader) == list(range(1, 50))


@pytest.mark.parametrize(
    ("size", "ends"), [(65_536, [16, 20]), (65_537, [3, 6, 9, 12, 15, 18, 20])]
)
def test_very_long_records_count_four_times_in_a_batch(monkeypatch, size, ends):
    monkeypatch.setattr(batching, "CHUNK_BYTES", 1 << 20)
    chunk = EventChunk.from_rows("p", 0, pa.record_batch({"text": ["x" * size] * 20}))
    pieces = iter([MicroBatch.from_chunk(chunk, np.zeros(20, np.int64), 0)])
    assert [batch.end for batch in batching.iter_batches(pieces, 0, lambda _: 99)] == ends
