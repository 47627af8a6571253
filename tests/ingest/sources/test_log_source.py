"""Logs as sources: gapless chunks, live or to the present end, and partitions that keep their names."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pyarrow as pa
import pytest

from tests.ingest.log.chunks import numbers, read_until_idle
from tests.ingest.log.logs import SMALL, numbered, writer
from trilith.ingest.errors import CutShortError, SourceError
from trilith.ingest.log import local_writers
from trilith.ingest.log.reader import MOST_MERGED_BYTES, LogReader
from trilith.ingest.log.retention import Retention
from trilith.ingest.log.writer import LogSettings
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.stream.events import EventChunk


def test_small_appends_are_read_together_and_large_ones_in_parts(tmp_path: Path) -> None:
    with writer(tmp_path, LogSettings()) as log:
        for n in range(30):
            log.append(numbered(n))
        log.append(numbered(30, 70))
    source = LogSource(tmp_path, follow=False, chunk_rows=20)
    [partition] = source.partitions()
    chunks = list(source.read(partition, 0))
    assert [chunk.columns.num_rows for chunk in chunks] == [20, 10, 20, 20, 20, 10]
    assert numbers(chunks) == list(range(100))
    for begin in (1, 29, 31, 99, 100):
        assert numbers(source.read(partition, begin), begin) == list(range(begin, 100))
    assert source.count_records(partition) == 100
    with pytest.raises(CutShortError, match="truncated to 100 records"):
        list(source.read(partition, 101))


def test_live_source_continues_as_the_log_grows(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        log.append(numbered(0, 3))
        source = LogSource(tmp_path)
        assert source.is_live
        chunks = source.read(source.partitions()[0], 1)
        assert read_until_idle(chunks) == [1, 2]
        assert read_until_idle(chunks) == []
        for n in range(3, 200):  # over several segments
            log.append(numbered(n))
        assert read_until_idle(chunks) == list(range(3, 200))


def test_wait_returns_when_a_record_arrives(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        local_writers.unregister_writer(log.identity)  # as if another process wrote it
        pauses: list[float] = []

        def pause(seconds: float) -> None:
            pauses.append(seconds)
            if len(pauses) == 5:
                log.append(numbered(0))

        source = LogSource(tmp_path, pause=pause)
        chunks = source.read(source.partitions()[0], 0)
        read_until_idle(chunks)
        source.wait(1.0)
        assert len(pauses) == 5


def test_an_idle_log_is_polled_less_often_until_it_grows(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        local_writers.unregister_writer(log.identity)
        pauses: list[float] = []
        source = LogSource(tmp_path, pause=pauses.append)
        chunks = source.read(source.partitions()[0], 0)
        read_until_idle(chunks)
        for _ in range(3):
            source.wait(1.0)
        assert (pauses[0], pauses[-1], sum(pauses)) == (0.002, 0.02, pytest.approx(3.0))
        log.append(numbered(0))
        source.wait(1.0)
        read_until_idle(chunks)
        source.wait(0.01)
        assert pauses[-1] == 0.002


def test_a_writer_of_this_process_wakes_its_readers_until_it_closes(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        with local_writers.subscribe_to_appends([log.identity, "another log"]) as grown:
            assert grown is None
        with local_writers.subscribe_to_appends([log.identity]) as grown:
            log.write_heartbeat()
            assert not grown.is_set()
            log.append(numbered(0))
            assert grown.is_set()
    with local_writers.subscribe_to_appends([log.identity]) as grown:
        assert grown is None


def test_closed_reader_does_not_end_a_wait_early(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        pauses: list[float] = []
        source = LogSource(tmp_path, pause=pauses.append)
        chunks = source.read(source.partitions()[0], 0)
        read_until_idle(chunks)
        log.append(numbered(0))
        source.wait(0.1)
        assert pauses == []
        chunks.close()  # type: ignore[attr-defined]
        source.wait(0.1)
        assert sum(pauses) == pytest.approx(0.1)


def test_unwritten_log_can_be_followed_but_not_read(tmp_path: Path) -> None:
    with pytest.raises(SourceError, match="holds no log"):
        LogSource(tmp_path / "clicks", follow=False)
    source = LogSource(tmp_path / "clicks")
    [partition] = source.partitions()
    chunks = source.read(partition, 0)
    assert read_until_idle(chunks) == []
    with writer(tmp_path / "clicks") as log:
        log.append(numbered(0))
    assert read_until_idle(chunks) == [0]


def test_requested_columns_are_returned_whatever_was_appended(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        log.append(pa.record_batch({"a": pa.array([1]), "user": pa.array([{"id": "x"}])}))
        log.append(pa.record_batch({"a": pa.array([2.5]), "b": pa.array([True])}))
    source = LogSource(tmp_path, ["user.id", "a"], follow=False)
    [chunk] = source.read(source.partitions()[0], 0)
    assert chunk.columns.to_pydict() == {"user.id": ["x", None], "a": [1, 2.5]}
    assert set(source.known_columns()) == {"a", "b", "user", "user.id"}


def test_partition_keeps_its_name_and_offsets_after_retention(
    tmp_path: Path,
) -> None:
    settings = LogSettings(segment_bytes=2_000, retention=Retention(size_bytes=4_000))
    with writer(tmp_path, settings) as log:
        log.append(numbered(0, 100))
        [old] = LogSource(tmp_path, follow=False).partitions()
        for n in range(100, 400):
            log.append(numbered(n))
    first = LogReader(tmp_path).first_offset
    assert first > 100
    source = LogSource(tmp_path, follow=False)
    [new] = source.partitions()
    assert new == f"{old}+{first}"
    assert numbers(source.read(new, 0)) == list(range(first, 400))
    source.match_partitions([old])
    assert source.partitions() == [old]
    assert numbers(source.read(old, first), first) == list(range(first, 400))
    with pytest.raises(SourceError, match=rf"starts at record {first}; .*on_lost: skip"):
        list(source.read(old, 50))
    skipping = LogSource(tmp_path, ["n"], follow=False, skip_lost=True)
    chunks = list(skipping.read(old, 50))
    assert sum(chunk.skipped for chunk in chunks) == first - 50
    assert numbers(chunks, 50) == list(range(first, 400))


def test_partition_can_start_at_the_current_end_of_the_log(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        log.append(numbered(0, 10))
        source = LogSource(tmp_path, begin="end")
        chunks = source.read(source.partitions()[0], 0)
        assert read_until_idle(chunks) == []
        log.append(numbered(10))
        assert read_until_idle(chunks) == [10]


def test_a_new_log_under_an_old_name_is_another_partition(tmp_path: Path) -> None:
    writer(tmp_path / "one").close()
    [old] = LogSource(tmp_path / "one").partitions()
    (tmp_path / "one").rename(tmp_path / "two")
    writer(tmp_path / "one").close()
    source = LogSource(tmp_path / "one")
    source.match_partitions([old])
    assert source.partitions() != [old]
    with pytest.raises(SourceError, match="no longer holds this log"):
        next(source.read(old, 0))


def test_numbered_logs_in_a_folder_are_partitions(tmp_path: Path) -> None:
    for name in ("0", "1", "10", "2", "other"):
        with writer(tmp_path / name, SMALL) as log:
            log.append(numbered(5))
    source = LogSource(tmp_path, follow=False)
    assert [name.partition("@")[0] for name in source.partitions()] == ["0", "1", "2", "10"]
    assert [numbers(source.read(name, 0)) for name in source.partitions()] == [[5]] * 4


def test_corruption_ends_the_source_with_its_position_or_is_skipped(tmp_path: Path) -> None:
    with writer(tmp_path, LogSettings()) as log:
        for n in range(20):
            log.append(numbered(n))
    file = tmp_path / f"{0:020}.log"
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)
    source = LogSource(tmp_path, follow=False)
    [partition] = source.partitions()
    found: list[EventChunk] = []
    with pytest.raises(SourceError, match=f"{file} is damaged at byte"):
        found.extend(source.read(partition, 0))
    lost = len(numbers(found))
    assert 5 < lost < 15
    skipping = LogSource(tmp_path, ["n"], follow=False, skip_lost=True)
    assert numbers(skipping.read(partition, 0)) == [n for n in range(20) if n != lost]


def test_wide_appends_are_merged_only_up_to_a_size(tmp_path: Path) -> None:
    with writer(tmp_path, LogSettings()) as log:
        for _ in range(5):
            log.append(pa.record_batch({"text": ["x" * (MOST_MERGED_BYTES // 2)]}))
    source = LogSource(tmp_path, follow=False)
    assert [len(chunk.columns) for chunk in source.read(source.partitions()[0], 0)] == [2, 2, 1]
