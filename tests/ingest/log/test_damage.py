"""Damaged logs: a torn tail is cut off, anything else is found and named, and never read as records."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.log.logs import numbered, read, writer
from trilith.ingest.errors import CorruptSegmentError, NewerSegmentError
from trilith.ingest.log.frame import MAGIC
from trilith.ingest.log.reader import LogCursor, LogReader
from trilith.ingest.log.segment import list_segments
from trilith.ingest.log.watermark import NAME
from trilith.ingest.log.writer import LogSettings
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    from pathlib import Path


def write_intact_log(folder: Path) -> bytes:
    """A log of one segment with 20 records, a frame each; the segment's bytes."""
    with writer(folder, LogSettings()) as log:
        for n in range(20):
            log.append(numbered(n), "one", n + 1)
    return list_segments(folder)[0].path.read_bytes()


def test_torn_tail_is_truncated_at_any_position(tmp_path: Path) -> None:
    data = write_intact_log(tmp_path)
    path = list_segments(tmp_path)[0].path
    rng = np.random.default_rng(1)
    for size in sorted(rng.integers(600, len(data), 30).tolist(), reverse=True):
        # What is written and not yet durable may be lost in part; the watermark was behind it.
        path.write_bytes(data[:size] + bytes(int(rng.integers(0, 100))))
        (tmp_path / NAME).unlink()
        left = read(tmp_path)
        assert left == list(range(len(left)))
        with writer(tmp_path, LogSettings()) as log:
            assert (log.end_offset, log.last_sequence("one")) == (len(left), len(left))
            log.append(numbered(len(left)), "one", len(left) + 1)
        assert read(tmp_path) == list(range(len(left) + 1))


def test_no_flipped_byte_is_read_as_a_record(tmp_path: Path) -> None:
    data = write_intact_log(tmp_path)
    path = list_segments(tmp_path)[0].path
    for at in np.random.default_rng(2).integers(0, len(data), 300).tolist():
        damaged = bytearray(data)
        damaged[at] ^= 1 << at % 8
        path.write_bytes(damaged)
        with pytest.raises(CorruptSegmentError, match=str(path)) as caught:
            read(tmp_path)
        assert caught.value.position <= at


def test_writer_continues_in_a_new_segment_after_corruption(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = bytearray(write_intact_log(tmp_path))
    path, mark = list_segments(tmp_path)[0].path, (tmp_path / NAME).read_bytes()
    for at in (len(data) // 2, len(data) - 10):
        (tmp_path / NAME).write_bytes(mark)
        damaged = bytearray(data)
        damaged[at] ^= 1
        path.write_bytes(damaged)
        with writer(tmp_path, LogSettings()) as log:
            assert log.end_offset == 20
            assert f"{path} is damaged at byte" in caplog.text
            log.append(numbered(20))
        assert [segment.first for segment in list_segments(tmp_path)] == [0, 20]
        log_reader = LogReader(tmp_path)
        cursor, found = LogCursor(log_reader, 0), []
        end = log_reader.durable_end()
        with pytest.raises(CorruptSegmentError):
            found += [n for _, records in cursor.batches(end) for n in records["n"].to_pylist()]
        assert cursor.skip_lost() == 1
        rest = [n for _, records in cursor.batches(end) for n in records["n"].to_pylist()]
        assert rest[-1] == 20
        for segment in list_segments(tmp_path)[1:]:
            segment.path.unlink()


def test_log_can_be_opened_from_segment_files_alone(tmp_path: Path) -> None:
    data = write_intact_log(tmp_path / "log")
    copy = tmp_path / "copy"
    copy.mkdir()
    (copy / list_segments(tmp_path / "log")[0].path.name).write_bytes(data)
    assert read(copy) == list(range(20))
    with writer(copy, LogSettings()) as log:
        assert log.append(numbered(20), "one", 21)
    assert read(copy) == list(range(21))


def test_unrelated_file_is_not_treated_as_a_segment(tmp_path: Path) -> None:
    for content in (b"", b"hello", os.urandom(5_000), bytes(5_000)):
        (tmp_path / f"{0:020}.log").write_bytes(content)
        with pytest.raises(CorruptSegmentError, match="is damaged at byte 0"):
            LogReader(tmp_path)
        with pytest.raises(CorruptSegmentError, match="is damaged at byte 0"):
            writer(tmp_path)


def test_newer_format_is_distinguished_from_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = bytearray(write_intact_log(tmp_path / "corrupt"))
    data[4] = 9
    list_segments(tmp_path / "corrupt")[0].path.write_bytes(data)
    with pytest.raises(CorruptSegmentError, match="the checksum is wrong"):
        writer(tmp_path / "corrupt")

    with monkeypatch.context() as patch:
        patch.setattr("trilith.ingest.log.frame._UNCOMPRESSED", 9)
        written = write_intact_log(tmp_path / "newer")
    with pytest.raises(NewerSegmentError, match="format 9 is newer than format 2"):
        writer(tmp_path / "newer")
    assert list_segments(tmp_path / "newer")[0].path.read_bytes() == written


@pytest.mark.parametrize("damaged_record", [0, 10, 19])
@pytest.mark.parametrize("byte_in_frame", [4, 70])
def test_skipping_loses_only_the_corrupt_frame(
    tmp_path: Path, damaged_record: int, byte_in_frame: int
) -> None:
    data = bytearray(write_intact_log(tmp_path))
    # The frames of records follow the header and the schema.
    starts = [match.start() for match in re.finditer(MAGIC, data)][2:]
    data[starts[damaged_record] + byte_in_frame] ^= 0x10
    list_segments(tmp_path)[0].path.write_bytes(data)

    source = LogSource(tmp_path, ["n"], follow=False, skip_lost=True)
    assert "n" in source.known_columns()
    chunks = source.read(*source.partitions(), 0)
    found = [n for chunk in chunks for n in chunk.columns["n"].to_pylist()]
    assert found == [n for n in range(20) if n != damaged_record]


def test_invalid_index_is_ignored(tmp_path: Path) -> None:
    with writer(tmp_path, LogSettings()) as log:
        for n in range(0, 100_000, 10_000):
            noise = pa.array(np.random.default_rng(n).random((10_000, 2)).tolist())
            log.append(numbered(n, 10_000).append_column("incompressible", noise))
    index = list_segments(tmp_path)[0].index
    good = index.read_bytes()
    assert len(good) >= 3 * 16
    for content in (b"", good[:20], os.urandom(160), np.arange(20, dtype="<u8").tobytes()):
        index.write_bytes(content)
        assert read(tmp_path, 77_777) == list(range(77_777, 100_000))


def test_compressed_frames_mix_with_others_and_corruption_is_detected(tmp_path: Path) -> None:
    large = numbered(1, 5_000)
    with writer(tmp_path, LogSettings()) as log:
        for records in (numbered(0), large, numbered(5_001)):
            log.append(records)
    assert read(tmp_path) == list(range(5_002))
    path = list_segments(tmp_path)[0].path
    data = bytearray(path.read_bytes())
    assert len(data) < large.nbytes / 3
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    with pytest.raises(CorruptSegmentError, match="checksum"):
        read(tmp_path)
