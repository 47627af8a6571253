"""Streams by name, in one folder and never outside of it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.ingest.log.logs import numbered, read
from trilith.base.clock import ManualClock
from trilith.ingest.errors import StreamNameError
from trilith.ingest.log.streams import LogStreams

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
