"""The deletes of change streams are skipped, and ordinary records are not."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import pytest

from tests.ingest.sources.reading import files
from trilith.ingest.sources.formats.json_records import ObjectParser
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.job.opening.file import source_section
from trilith.job.opening.formats import ReadOptions, make_reader
from trilith.ps.stream import Span
from trilith.tools.init.sample import sample_data
from trilith.tools.init.text_format import FormatOptions

if TYPE_CHECKING:
    from pathlib import Path

ROW = {"user": "u1", "clicked": 1}
# A row, its deletion, and the name that the job has for `clicked`.
STREAMS: dict[str, tuple[dict[str, Any], dict[str, Any], str]] = {
    "debezium": (
        {"before": None, "after": ROW, "source": {"table": "clicks"}, "op": "c"},
        {"before": ROW, "after": None, "source": {"table": "clicks"}, "op": "d"},
        "after.clicked",
    ),
    "debezium with schemas": (
        {"schema": {}, "payload": {"before": None, "after": ROW, "op": "c"}},
        {"schema": {}, "payload": {"before": ROW, "after": None, "op": "d"}},
        "payload.after.clicked",
    ),
    "debezium, flattened": (
        {**ROW, "__deleted": "false"},
        {**ROW, "__deleted": "true"},
        "clicked",
    ),
    "mongodb": (
        {"operationType": "insert", "ns": {}, "fullDocument": ROW},
        {"operationType": "delete", "ns": {}, "documentKey": {"_id": 1}},
        "fullDocument.clicked",
    ),
    "dynamodb": (
        {"eventName": "INSERT", "dynamodb": {"NewImage": {"clicked": {"N": "1"}}}},
        {"eventName": "REMOVE", "dynamodb": {"OldImage": {"clicked": {"N": "1"}}}},
        "dynamodb.NewImage.clicked.N",
    ),
    "maxwell": (
        {"database": "shop", "table": "clicks", "type": "insert", "data": ROW},
        {"database": "shop", "table": "clicks", "type": "delete", "data": ROW},
        "data.clicked",
    ),
}


@pytest.mark.parametrize("stream", STREAMS)
def test_deletes_and_tombstones_are_skipped_and_not_rejected(tmp_path: Path, stream: str) -> None:
    row, gone, column = STREAMS[stream]
    path = tmp_path / "x.jsonl"
    path.write_text("\n".join(map(json.dumps, [row, gone, None, row, "damage", row])) + "\n")
    source = files(path, JsonLinesReader(select=[column]))
    [chunk] = source.read("x.jsonl", 0)
    assert chunk.offsets.tolist() == [0, 3, 5]
    assert [str(value) for value in chunk.columns[column].to_pylist()] == ["1", "1", "1"]
    assert ([record.offset for record in chunk.rejected], chunk.skipped) == ([4], 2)


def envelope_of(stream: str) -> str:
    return "none" if "flattened" in stream else stream.split(maxsplit=1)[0]


def write(folder: Path, records: list[Any]) -> Path:
    path = folder / "x.jsonl"
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def offsets_read(path: Path, columns: list[str], envelope=None, begin=0, used=()) -> list[int]:
    section = source_section(format="jsonl", path=str(path), envelope=envelope)
    reader = make_reader(section, ReadOptions(columns, used=frozenset(used)))
    chunks = files(path, reader).read("x.jsonl", begin)
    return [offset for chunk in chunks for offset in chunk.offsets.tolist()]


OWN_MEMBERS = {
    "debezium": ["op", "before.clicked"],
    "debezium with schemas": ["op", "before.clicked", "payload.op"],
    "debezium, flattened": ["__deleted"],
    "mongodb": ["operationType"],
    "dynamodb": ["eventName"],
    "maxwell": ["type"],
}


@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("stream", STREAMS)
def test_only_a_member_of_the_streams_own_envelope_keeps_its_deletes(
    tmp_path: Path, stream: str, is_declared: bool
) -> None:
    row, gone, column = STREAMS[stream]
    path = write(tmp_path, [row, gone])
    envelope = envelope_of(stream) if is_declared else None
    for name in ("op", "before.clicked", "__deleted", "operationType", "eventName", "type"):
        expected = [0, 1] if name in OWN_MEMBERS[stream] else [0]
        assert offsets_read(path, [column, name], envelope) == expected
        # The job decides, and not the columns that one of its readers needs.
        assert offsets_read(path, [column], envelope, used=[column, name]) == expected
        assert offsets_read(path, [column, name], envelope, used=[column]) == [0]


@pytest.mark.parametrize(
    "members",
    [
        {"op": "d", "source": "web"},
        {"op": "t", "source": {"name": "web"}},
        {"op": "d", "source": {"name": "web"}, "before": "lunch"},
        {"payload": {"op": "d"}},
        {"type": "delete", "database": "shop", "table": "orders"},
        {"type": "delete", "database": "shop", "table": "orders", "data": {"id": 1}},
        {"operationType": "delete"},
        {"eventName": "REMOVE", "dynamodb": "orders"},
    ],
    ids=str,
)
def test_a_record_with_a_part_of_an_envelope_is_ordinary(tmp_path: Path, members) -> None:
    path = write(tmp_path, [ROW | members] * 2)
    assert offsets_read(path, ["clicked"]) == [0, 1]
    assert sample_data(str(path), FormatOptions()).source["envelope"] == "none"


def test_a_declared_envelope_decides_alone(tmp_path: Path) -> None:
    _, whole, _ = STREAMS["debezium"]
    path = write(tmp_path, [whole, {"op": "d"}])
    assert offsets_read(path, ["after.clicked"]) == [1]
    assert offsets_read(path, ["after.clicked"], "debezium") == []
    assert offsets_read(path, ["after.clicked"], "none") == [0, 1]


@pytest.mark.parametrize("envelope", [None, "none"])
@pytest.mark.parametrize("begin", [0, 9_000])
def test_a_marker_that_only_deletes_have_is_found_anywhere(tmp_path: Path, envelope, begin) -> None:
    records = [ROW] * 20_000
    records[9_100] = ROW | {"__deleted": True, "price": float("nan")}
    records[19_000] = ROW | {"__deleted": "true"}
    offsets = offsets_read(write(tmp_path, records), ["clicked"], envelope, begin)
    assert set(range(begin, 20_000)) - set(offsets) == {9_100, 19_000}


@pytest.mark.parametrize("stream", STREAMS)
def test_msgpack_messages_follow_the_same_rule(stream: str) -> None:
    row, gone, column = STREAMS[stream]
    messages = [msgspec.msgpack.encode(record) for record in (row, gone)]
    chunk = ObjectParser([column], encoding="msgpack").parse(
        Span("p", 0, 2), np.arange(2), messages
    )
    assert (chunk.offsets.tolist(), chunk.skipped) == ([0], 1)


@pytest.mark.parametrize("stream", STREAMS)
def test_init_names_the_envelope_and_reads_deletes_only_on_request(tmp_path: Path, stream) -> None:
    row, gone, column = STREAMS[stream]
    path = str(write(tmp_path, [row, row, gone]))
    sample = sample_data(path, FormatOptions())
    assert sample.source == {"format": "jsonl", "envelope": envelope_of(stream)}
    assert sample.records[column].null_count == 0
    assert len(sample.records) == 2
    assert len(sample_data(path, FormatOptions(named=OWN_MEMBERS[stream])).records) == 3
