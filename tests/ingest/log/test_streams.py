"""Streams by name, in one folder and never outside of it."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import pyarrow as pa
import pytest

from tests.ingest.log.logs import numbered, read
from trilith.base.clock import ManualClock
from trilith.ingest.arrow import split_batch
from trilith.ingest.errors import SinkError, StreamNameError
from trilith.ingest.log.streams import LogStreams
from trilith.ingest.log.writer import LogWriter

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.sink import EventSink


def test_sink_resumes_at_the_last_position_of_its_producer(tmp_path: Path) -> None:
    for life in range(3):
        with LogStreams(tmp_path, ManualClock()) as streams:
            sink: EventSink = streams.sink("clicks", "joiner")
            assert sink.last_sequence == life * 10
            for sequence in range(1, life * 10 + 11):
                sink.append(numbered(sequence), sequence)
            assert streams.sink("clicks", "another").last_sequence == 0
    assert read(tmp_path / "clicks") == list(range(1, 31))
    (tmp_path / "notes").write_text("a file beside the streams", encoding="utf-8")
    assert LogStreams(tmp_path, ManualClock()).names() == ["clicks"]


def test_oversized_append_is_stored_once_despite_a_crash_after_each_part(tmp_path, monkeypatch):
    append, parts = LogWriter.append, []

    def append_and_crash(log, records, *numbering):
        if append(log, records, *numbering):
            parts.append(len(records))
            raise SinkError("the process ends here")

    monkeypatch.setattr(LogWriter, "append", append_and_crash)
    for life in range(40):
        # The limit varies, because the same records can have another size after a restart.
        for module in ("writer", "streams"):
            monkeypatch.setattr(f"trilith.ingest.log.{module}.MOST_APPEND_BYTES", 2_000 + 50 * life)
        with LogStreams(tmp_path, ManualClock()) as streams, suppress(SinkError):
            sink = streams.sink("clicks", "joiner")
            assert sink.last_sequence == (sum(parts) == 200)
            sink.append(numbered(0, 200), 1)
    assert len(parts) > 2
    assert read(tmp_path / "clicks") == list(range(200))


@pytest.mark.parametrize("first_large", [0, 500])
def test_oversized_append_may_have_very_uneven_records(tmp_path, monkeypatch, first_large):
    for module in ("writer", "streams"):
        monkeypatch.setattr(f"trilith.ingest.log.{module}.MOST_APPEND_BYTES", 100_000)
    texts = ["x" * 60_000 * (0 <= n - first_large < 10) for n in range(1_000)]
    with LogStreams(tmp_path, ManualClock()) as streams:
        streams.sink("clicks", "joiner").append(
            pa.record_batch({"n": range(1_000), "text": texts}), 1
        )
    assert read(tmp_path / "clicks") == list(range(1_000))


@pytest.mark.parametrize("kind", [pa.dictionary(pa.int32(), pa.string()), pa.string_view()])
def test_data_that_all_slices_share_does_not_split_a_batch_into_single_records(kind):
    texts = pa.array(["x" * 30_000] + [""] * 99, kind)
    assert len([*split_batch(pa.record_batch({"text": texts}), 10_000)]) == 4


@pytest.mark.parametrize(
    "name", ["", ".", "..", "../x", "a/b", "/x", ".hidden", "a\0b", "a\n", "x" * 201, "-r", "é"]
)
def test_stream_name_cannot_escape_the_folder(tmp_path: Path, name: str) -> None:
    folder = tmp_path / "streams"
    with LogStreams(folder, ManualClock()) as streams:
        with pytest.raises(StreamNameError, match="invalid stream name"):
            streams.stream(name)
        assert streams.names() == []
    assert list(tmp_path.rglob("*")) == []
