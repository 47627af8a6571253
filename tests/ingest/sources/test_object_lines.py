"""JSON objects that have no lines of their own are the records that they would be on lines."""

from __future__ import annotations

import gzip
import json
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ingest.sources.reading import files, flatten_chunks, read
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.text.object_lines import ObjectLines, iter_json_records

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

RECORDS: list[dict[str, Any]] = [
    {"id": 0, "text": 'a "quote", a \\ and }{'},
    {"id": 1, "text": "[", "inner": {"id": 7, "list": [{"id": 8}, {"id": 9}]}},
    {"id": 2, "text": "two\nlines\\"},
    {"id": 3, "text": "ü"},
]
LAYOUTS: dict[str, Callable[[list[Any]], str]] = {
    "back to back": lambda records: "".join(map(json.dumps, records)),
    "with blanks": lambda records: "  ".join(map(json.dumps, records)) + "\n",
    "an array": json.dumps,
    "an array of lines": lambda records: "[\n" + ",\n".join(map(json.dumps, records)) + "\n]\n",
    "an array over many lines": lambda records: json.dumps(records, indent=2),
    "objects over many lines": lambda records: "\n".join(json.dumps(r, indent=1) for r in records),
    "lines": lambda records: "".join(json.dumps(record) + "\n" for record in records),
}

values = st.recursive(
    st.none() | st.booleans() | st.integers(-9, 9) | st.text('a"\\{}[],:\n ', max_size=6),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text("a{\"\\", max_size=2), inner, max_size=2),
    max_leaves=5,
)  # fmt: skip


@settings(max_examples=150)
@given(
    st.lists(st.fixed_dictionaries({"id": values, "more": values}), min_size=1, max_size=6),
    st.sampled_from(sorted(LAYOUTS)),
    st.integers(1, 40),
)
def test_missing_newlines_are_inserted_between_objects(
    records: list[Any], layout: str, block_bytes: int
) -> None:
    text = LAYOUTS[layout](records).encode()
    blocks = (text[at : at + block_bytes] for at in range(0, len(text), block_bytes))
    lines = b"".join(ObjectLines(1 << 20).to_json_lines(blocks)).split(b"\n")
    assert [json.loads(line) for line in lines if line.strip()] == records


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("suffix", ["jsonl", "json.gz"])
def test_record_offset_does_not_depend_on_object_layout(
    tmp_path: Path, layout: str, suffix: str
) -> None:
    path = tmp_path / f"x.{suffix}"
    text = LAYOUTS[layout](RECORDS).encode()
    path.write_bytes(gzip.compress(text) if suffix.endswith("gz") else text)
    source = files(path, JsonLinesReader(select=["id", "text"], chunk_rows=3))
    for begin in range(len(RECORDS) + 1):
        rows, rejected = flatten_chunks(read(source, begin))
        assert rows == [(r["id"], {"id": r["id"], "text": r["text"]}) for r in RECORDS[begin:]]
        assert not rejected


def test_unclosed_object_is_the_only_one_rejected(tmp_path: Path) -> None:
    texts = [json.dumps({"id": i, "text": "x"}) for i in range(30)]
    texts[3] = '{"id": 3, "text": {"x": '
    texts[20] = '{"id": 20, "text": "x'
    path = tmp_path / "x.json"
    path.write_text("".join(texts))
    rows, rejected = flatten_chunks(read(files(path, JsonLinesReader(select=["id"]))))
    assert [row["id"] for _, row in rows] == [i for i in range(30) if i not in (3, 20)]
    assert [(record.offset, record.reason) for record in rejected] == [
        (3, "not JSON"),
        (20, "not JSON"),
    ]


def test_oversized_object_is_the_only_one_rejected(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    long = {"id": 1, "text": "x" * 3_000_000}
    path.write_text(json.dumps([{"id": 0}, long, {"id": 2}, {"id": 3}]))
    rows, rejected = flatten_chunks(
        read(files(path, JsonLinesReader(select=["id"], max_record_bytes=1_000)))
    )
    assert [row["id"] for _, row in rows] == [0, 2, 3]
    assert [(record.offset, record.reason) for record in rejected] == [
        (1, "longer than 1000 bytes")
    ]


@pytest.mark.parametrize("first", ['{"id": 0', '{"id": 0}{"id": 0}', '[{"id": 0}', '{"id": "0'])
def test_a_broken_first_line_does_not_change_how_others_are_read(
    tmp_path: Path, first: str
) -> None:
    path = tmp_path / "x.jsonl"
    path.write_text(first + '\n{"id": 1}\n{"id": 2}\n')
    rows, rejected = flatten_chunks(read(files(path, JsonLinesReader(select=["id"]))))
    assert ([row["id"] for _, row in rows], [record.offset for record in rejected]) == ([1, 2], [0])


def test_an_empty_array_has_no_records(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    path.write_text("[\n]\n")
    assert read(files(path, JsonLinesReader(select=["id"]))) == []


def test_objects_without_newlines_are_followed_as_they_are_appended(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    path.write_text('{"id": 0}{"id": 1}{"id"')
    source = FollowedFiles(JsonLinesReader(select=["id"]), lambda: find_files(str(path)))
    [partition] = source.partitions()
    chunks = source.read(partition, 0)
    seen = []
    for more in (': 2}{"id": 3}', "", '{"id": 4}'):
        while not (chunk := next(chunks)).is_idle_marker:
            seen += chunk.columns["id"].to_pylist()
        with path.open("a") as file:
            file.write(more)
    while not (chunk := next(chunks)).is_idle_marker:
        seen += chunk.columns["id"].to_pylist()
    assert seen == [0, 1, 2, 3, 4]
    chunks = source.read(partition, 3)
    assert next(chunks).columns["id"].to_pylist() == [3, 4]


def test_streamed_records_are_emitted_as_soon_as_they_are_complete() -> None:
    taken: list[bytes] = []

    def stream() -> Iterator[bytes]:
        for block in (b'\n{"id": 0}\n', b'\n{"id"', b": 1}\n", b"no"):
            taken.append(block)
            yield block

    records = iter_json_records(stream())
    assert (next(records), len(taken)) == (b'{"id": 0}', 1)
    assert (next(records), len(taken)) == (b'{"id": 1}', 3)
    assert list(records) == [b"no"]
