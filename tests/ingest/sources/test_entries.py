"""Entries of maps are reached by name like members, however a format holds them."""

from __future__ import annotations

import csv
import json
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.feather as feather
import pyarrow.parquet as pq
import pytest

from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.formats.columnar import ArrowReader, ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.memory import MemorySource
from trilith.ingest.sources.nested.stored_columns import nested_column_names
from trilith.ingest.sources.nested.text_members import with_json_members

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.sources.file_access.reader import Reader

# Four records with what was sent along; the last two have no price.
SENT: list[dict[str, Any] | None] = [
    {"page": "/lamp", "price": 12},
    {"page": "/vase", "price": 7},
    {"page": "/rug"},
    None,
]
EXPECTED = {"sent.page": ["/lamp", "/vase", "/rug", None], "sent.price": [12, 7, None, None]}
TYPED = pa.struct([("string_value", pa.string()), ("int_value", pa.int64())])


def as_typed(value: str | int) -> dict[str, Any]:
    """As Google Analytics and OpenTelemetry write a value of any type."""
    return {"int_value" if isinstance(value, int) else "string_value": value}


def as_entries(sent: dict[str, Any] | None) -> list[dict[str, Any]] | None:
    """As a list of key and value."""
    if sent is None:
        return None
    return [{"key": key, "value": as_typed(value)} for key, value in sent.items()]


def read(reader: Reader, path: Path) -> dict[str, list[Any]]:
    """All values of a file, by column."""
    [file] = find_files(str(path))
    assert set(EXPECTED) <= set(reader.columns(file)) or isinstance(
        reader, ParquetReader | ArrowReader
    )
    [chunk] = reader.read(file, 0)
    found: dict[str, list[Any]] = chunk.columns.to_pydict()
    return found


@pytest.mark.parametrize(
    "kept", [as_entries, json.dumps, str, lambda sent: json.dumps(as_entries(sent))]
)
def test_json_lines_can_select_from_key_value_lists_and_json_strings(
    kept: Any, tmp_path: Path
) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text("".join(json.dumps({"sent": sent and kept(sent)}) + "\n" for sent in SENT))
    assert read(JsonLinesReader(select=list(EXPECTED)), path) == EXPECTED


@pytest.mark.parametrize("kept", [json.dumps, str, lambda sent: json.dumps(as_entries(sent))])
def test_members_of_a_json_object_in_a_csv_field_can_be_selected(kept: Any, tmp_path: Path) -> None:
    path = tmp_path / "events.csv"
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(
            [["id", "sent"], *([i, sent and kept(sent)] for i, sent in enumerate(SENT))]
        )
    reader = with_json_members(lambda select: DelimitedReader(select=select), list(EXPECTED))
    assert read(reader, path) == EXPECTED


@pytest.mark.parametrize(
    "column",
    [
        pa.array(
            [as_entries(sent) for sent in SENT],
            pa.list_(pa.struct([("key", pa.string()), ("value", TYPED)])),
        ),
        pa.array(
            [sent and [(key, as_typed(value)) for key, value in sent.items()] for sent in SENT],
            pa.map_(pa.string(), TYPED),
        ),
        pa.array([None if sent is None else json.dumps(sent) for sent in SENT], pa.string()),
    ],
    ids=["entries", "map", "text"],
)
def test_key_value_entries_in_columnar_files_keep_their_types(column: Any, tmp_path: Path) -> None:
    table = pa.table({"id": [1, 2, 3, 4], "sent": column})
    pq.write_table(table, tmp_path / "events.parquet")
    feather.write_feather(table, tmp_path / "events.arrow")
    for name, reader in (("events.parquet", ParquetReader), ("events.arrow", ArrowReader)):
        assert read(reader(select=list(EXPECTED)), tmp_path / name) == EXPECTED
    [batch] = table.to_batches()
    # What the first rows lack may turn up later.
    assert {*EXPECTED, "sent.coupon"} <= set(
        nested_column_names(batch, ["sent.coupon", "id.coupon"])
    )
    assert "id.coupon" not in nested_column_names(batch, ["id.coupon"])


def test_key_and_value_members_of_entries_are_still_read_as_lists(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text(json.dumps({"sent": as_entries(SENT[0])}) + "\n")
    found = read_columns(path, ["sent.key", "sent.value.int_value"])
    assert found == {"sent.key": [["page", "price"]], "sent.value.int_value": [[None, 12]]}


def test_keys_can_contain_dots_and_the_last_duplicate_key_wins(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    entries = [{"name": "http.method", "value": method} for method in ("GET", "PUT")]
    path.write_text(json.dumps({"tags": entries}) + "\n")
    assert read_columns(path, ["tags.http.method"]) == {"tags.http.method": ["PUT"]}


def read_columns(path: Path, select: list[str]) -> dict[str, list[Any]]:
    """Some columns of a file of JSON lines."""
    [file] = find_files(str(path))
    [chunk] = JsonLinesReader(select=select).read(file, 0)
    found: dict[str, list[Any]] = chunk.columns.to_pydict()
    return found


@pytest.mark.parametrize("bad_entry", [(b"page", b"\xff"), (b"\xff", b"/vase")])
def test_a_map_entry_that_is_not_utf8_rejects_its_row(bad_entry: tuple[bytes, bytes]) -> None:
    as_bytes = pa.array([[(b"page", b"/lamp")], [bad_entry]], pa.map_(pa.binary(), pa.binary()))
    as_text = as_bytes.view(pa.map_(pa.string(), pa.string()))
    source = MemorySource(pa.table({"sent": as_text}), ["sent.page"])

    [chunk] = source.read(source.name, 0)

    [rejected] = chunk.rejected
    assert (rejected.offset, rejected.reason) == (1, "sent is not UTF-8 text")
    assert chunk.columns.to_pydict() == {"sent.page": ["/lamp"]}
