"""The embedded log: what is appended is read, by whoever and whenever, and nothing else."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ingest.log.logs import numbered, read, writer
from trilith.ingest.errors import (
    LogInUseError,
    LogWriteError,
    RecordsError,
    RecordsGoneError,
    SinkError,
)
from trilith.ingest.log import active_segment
from trilith.ingest.log.reader import LogCursor, LogReader
from trilith.ingest.log.retention import Retention, commit_offset
from trilith.ingest.log.segment import list_segments
from trilith.ingest.log.writer import LogSettings

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ingest.log.writer import LogWriter

_STEP = st.one_of(
    st.tuples(st.just("append"), st.integers(0, 40)),
    st.tuples(st.just("again"), st.just(0)),
    st.tuples(st.just("reopen"), st.just(0)),
)


@settings(max_examples=40, deadline=None)
@given(steps=st.lists(_STEP, max_size=25), begin=st.integers(0, 100))
def test_log_returns_appended_records_in_order(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[str, int]], begin: int
) -> None:
    folder = tmp_path_factory.mktemp("log")
    log, sequence, end = writer(folder), 0, 0
    for step, count in steps:
        if step == "append":
            sequence += 1
            assert log.append(numbered(end, count), "one", sequence)
            end += count
        elif step == "again" and sequence:
            assert not log.append(numbered(end, 5), "one", sequence)
        elif step == "reopen":
            log.close()
            log = writer(folder)
        assert (log.end_offset, log.last_sequence("one")) == (end, sequence)
    assert read(folder) == list(range(end))
    begin = min(begin, end)
    assert read(folder, begin) == list(range(begin, end))
    log.close()
    assert read(folder, begin) == list(range(begin, end))


@pytest.mark.system
def test_concurrent_appends_are_stored_once_and_in_order(tmp_path: Path) -> None:
    with writer(tmp_path, LogSettings(segment_bytes=20_000)) as log:

        def produce(name: int) -> None:
            for i in range(25):
                log.append(numbered(name * 1_000 + i), str(name), i + 1)
                log.append(numbered(name * 1_000 + i), str(name), i + 1)

        threads = [threading.Thread(target=produce, args=(name,)) for name in range(12)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    found = read(tmp_path)
    assert len(found) == 300
    for name in range(12):
        own = [n for n in found if n // 1_000 == name]
        assert own == list(range(name * 1_000, name * 1_000 + 25))


@pytest.mark.system
def test_log_allows_only_one_writer(tmp_path: Path) -> None:
    with writer(tmp_path), pytest.raises(LogInUseError, match=f"written by process {os.getpid()}"):
        writer(tmp_path)
    writer(tmp_path).close()


@pytest.mark.system
def test_a_reader_sees_records_once_they_are_durable(tmp_path: Path) -> None:
    with writer(tmp_path, LogSettings(sync_every_s=3_600)) as log:
        log.append(numbered(0, 3))
        assert read(tmp_path) == []
        log.sync()
        assert read(tmp_path) == [0, 1, 2]
        log.append(numbered(3))
    assert read(tmp_path) == [0, 1, 2, 3]


def test_schemas_can_be_read_while_a_frame_is_being_written(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        log.append(numbered(0))
        path = list_segments(tmp_path)[0].path
        whole = path.read_bytes()
        path.write_bytes(whole + whole[: len(whole) // 2 + 1])
        assert LogReader(tmp_path).schemas() == [numbered(0).schema]
        path.write_bytes(whole)


def test_columns_may_change_between_appends(tmp_path: Path) -> None:
    first, second = (
        numbered(0, 2),
        pa.record_batch({"n": pa.array([2.5]), "more": pa.array([True])}),
    )
    with writer(tmp_path) as log:
        for records in (first, second, first):
            log.append(records)
    reader = LogReader(tmp_path)
    found = [records for _, records in LogCursor(reader, 0).batches(reader.durable_end())]
    assert found == [first, second, first]


@pytest.mark.parametrize(
    "column",
    [
        pa.array([None, None]),
        pa.array([[{"a": 1, "b": [1.5]}], None]),
        pa.array(["a", None], pa.string_view()),
        pa.array([b"\xff", b""]),
        pa.array([1, 2], pa.timestamp("us", "UTC")),
        pa.array([{"x": {"y": "z"}}, None]),
    ],
    ids=lambda column: str(column.type),
)
def test_records_of_any_type_round_trip(tmp_path: Path, column: Any) -> None:
    records = pa.record_batch({"n": column})
    with writer(tmp_path) as log:
        log.append(records)
    reader = LogReader(tmp_path)
    [(_, found)] = LogCursor(reader, 0).batches(reader.durable_end())
    assert found.equals(records)


def test_dictionaries_are_stored_as_their_values(tmp_path: Path) -> None:
    with writer(tmp_path) as log:
        log.append(pa.record_batch({"n": pa.array(["a", "b", "a"]).dictionary_encode()}))
    assert read(tmp_path) == ["a", "b", "a"]


def test_unstorable_records_are_rejected_and_nothing_is_written(tmp_path: Path) -> None:
    no_text: Any = pa.array([b"\xff"])
    no_text = no_text.view(pa.string())
    unstorable = {
        "no columns": pa.RecordBatch.from_arrays([], names=[]),
        "two columns are called 'a'": pa.RecordBatch.from_arrays(
            [pa.nulls(1)] * 2, names=["a", "a"]
        ),
        "column 'a'": pa.record_batch({"a": no_text}),
        "dictionaries within": pa.record_batch(
            {"a": pa.ListArray.from_arrays([0, 1], pa.array(["x"]).dictionary_encode())}
        ),
    }
    with writer(tmp_path) as log:
        for reason, records in unstorable.items():
            with pytest.raises(RecordsError, match=reason):
                log.append(records, "one", 1)
        with pytest.raises(RecordsError, match="out of range; use 1 to"):
            log.append(numbered(0), "one", 0)
        assert (log.end_offset, log.last_sequence("one")) == (0, 0)


def test_records_that_fail_to_encode_leave_the_log_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = pa.record_batch({"n": pa.array([1.5])})

    def reject(records: pa.RecordBatch) -> memoryview:
        raise RecordsError("not these")

    with writer(tmp_path) as log:
        log.append(numbered(0))
        with monkeypatch.context() as patched:
            patched.setattr(active_segment, "encode_records", reject)
            with pytest.raises(RecordsError, match="not these"):
                log.append(other)
        log.append(other)
    assert read(tmp_path) == [0, 1.5]


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_full_disk_rejects_an_append_atomically_and_a_retry_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    real: Callable[..., Any] = getattr(os, call)
    is_full = True

    def full(fd: int, *arguments: Any) -> Any:
        if is_full and Path(f"/proc/self/fd/{fd}").readlink().suffix == ".log":
            if call == "pwrite":
                real(fd, arguments[0][:100], arguments[1])
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(fd, *arguments)

    with writer(tmp_path) as log:
        log.append(numbered(0), "one", 1)
        monkeypatch.setattr(os, call, full)
        for _ in range(2):
            with pytest.raises(
                LogWriteError, match="No space left on device; free some disk space"
            ):
                log.append(numbered(1), "one", 2)
        assert read(tmp_path) == [0]
        is_full = False
        assert log.append(numbered(1), "one", 2)
        assert log.append(numbered(2), "one", 3)
    assert read(tmp_path) == [0, 1, 2]


def test_unwritable_folder_is_named_in_the_error(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    with pytest.raises(LogWriteError, match="file/log cannot be written"):
        writer(file / "log")


def test_a_closed_log_rejects_appends(tmp_path: Path) -> None:
    log = writer(tmp_path)
    log.close()
    log.close()
    with pytest.raises(SinkError, match="is closed"):
        log.append(numbered(0))


def make_filled_log(folder: Path, retention: Retention) -> LogWriter:
    log = writer(folder, LogSettings(segment_bytes=2_000, retention=retention))
    for n in range(0, 400, 10):
        log.append(numbered(n, 10))
    return log


def test_retention_keeps_records_that_a_consumer_needs(tmp_path: Path) -> None:
    commit_offset(tmp_path, "job", 155)
    with make_filled_log(tmp_path, Retention(size_bytes=4_000)) as log:
        assert 100 < LogReader(tmp_path).first_offset <= 155
        assert read(tmp_path, 155) == list(range(155, 400))
        commit_offset(tmp_path, "job", 400)
        log.apply_retention()
        first = LogReader(tmp_path).first_offset
        assert first > 300
        assert (
            sum(segment.path.stat().st_size for segment in list_segments(tmp_path)) <= 4_000 + 2_000
        )
    with pytest.raises(RecordsGoneError, match=f"starts at record {first}"):
        read(tmp_path, 155)
    assert read(tmp_path, first) == list(range(first, 400))


def test_retention_by_age_uses_the_append_time(tmp_path: Path) -> None:
    keep = Retention(age_s=60)
    make_filled_log(tmp_path, keep).close()
    at_once = LogSettings(segment_bytes=2_000, retention=keep)
    with writer(tmp_path, at_once, time_us=59_000_000) as log:
        log.apply_retention()
        assert LogReader(tmp_path).first_offset == 0
    with writer(tmp_path, at_once, time_us=61_000_000) as log:
        log.apply_retention()
        assert LogReader(tmp_path).first_offset == list_segments(tmp_path)[-1].first > 300


def test_producer_sequence_number_survives_deletion_of_its_segment(tmp_path: Path) -> None:
    with make_filled_log(tmp_path, Retention(size_bytes=0)) as log:
        log.append(numbered(400), "one", 7)
        for n in range(401, 800, 10):
            log.append(numbered(n, 10))
    assert len(list_segments(tmp_path)) == 1
    with writer(tmp_path) as log:
        assert log.last_sequence("one") == 7


def test_reading_from_an_offset_reads_only_nearby_data(tmp_path: Path) -> None:
    with writer(tmp_path, LogSettings()) as log:
        for n in range(0, 200_000, 10_000):
            log.append(numbered(n, 10_000))
    reader = LogReader(tmp_path)
    cursor = LogCursor(reader, 155_000)
    [segment] = list_segments(tmp_path)
    damaged = bytearray(segment.path.read_bytes())
    damaged[len(damaged) // 5] ^= 1  # nobody looks there
    segment.path.write_bytes(damaged)
    offset, records = next(cursor.batches(reader.watermark()))
    assert (offset, records["n"][0].as_py()) == (155_000, 155_000)


def test_reader_overtaken_by_retention_raises_and_can_skip_ahead(tmp_path: Path) -> None:
    make_filled_log(tmp_path, Retention()).close()
    reader = LogReader(tmp_path)
    cursor, end = LogCursor(reader, 0), reader.watermark()
    assert next(cursor.batches(end))[0] == 0
    for segment in list_segments(tmp_path)[:4]:
        segment.path.unlink()
    with pytest.raises(RecordsGoneError):
        list(cursor.batches(end))
    assert cursor.skip_lost() > 0
    assert next(cursor.batches(end))[0] == reader.first_offset
