"""Change streams: what says that a row is gone is passed over, and no damage."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from tests.ingest.sources.reading import files
from trilith.ingest.sources.formats.jsonl import JsonLinesReader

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


@pytest.mark.parametrize("column", ["op", "before.clicked"])
def test_delete_events_are_kept_if_the_job_reads_their_columns(tmp_path: Path, column: str) -> None:
    path = tmp_path / "x.jsonl"
    row, gone, _ = STREAMS["debezium"]
    path.write_text(f"{json.dumps(row)}\n{json.dumps(gone)}\n")
    [chunk] = files(path, JsonLinesReader(select=[column])).read("x.jsonl", 0)
    assert chunk.offsets.tolist() == [0, 1]


def test_action_named_delete_is_an_ordinary_event(tmp_path: Path) -> None:
    path = tmp_path / "x.jsonl"
    path.write_text('{"type": "delete", "op": "d", "data": {"clicked": 1}}\n' * 2)
    [chunk] = files(path, JsonLinesReader(select=["data.clicked"])).read("x.jsonl", 0)
    assert chunk.offsets.tolist() == [0, 1]


@pytest.mark.parametrize("stream", STREAMS)
def test_reading_a_type_column_keeps_only_the_deletes_that_it_marks(
    tmp_path: Path, stream: str
) -> None:
    row, gone, column = STREAMS[stream]
    path = tmp_path / "x.jsonl"
    path.write_text("".join(json.dumps({"type": "view"} | record) + "\n" for record in (row, gone)))
    [chunk] = files(path, JsonLinesReader(select=[column, "type"])).read("x.jsonl", 0)
    assert chunk.offsets.tolist() == ([0, 1] if stream == "maxwell" else [0])
