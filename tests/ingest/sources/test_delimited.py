"""Delimited text: every bad record is named, and the records beside it are kept."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.ingest.sources.reading import files, flatten_chunks, read, rows_and_rejections
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_text import DelimitedFormat

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.stream.source import Source


def csv_of(tmp_path: Path, data: bytes, file_format: DelimitedFormat | None = None) -> Source:
    path = tmp_path / "x.csv"
    path.write_bytes(data)
    return files(path, DelimitedReader(file_format, chunk_rows=100))


def test_every_kind_of_bad_csv_record_is_reported_and_the_rest_are_kept(tmp_path: Path) -> None:
    data = (
        b"\xef\xbb\xbfa,b\r\n"  # a byte order mark
        b"1,one\r\n"
        b"2\r\n"
        b"\r\n"  # no record
        b"3,three,3\r\n"
        b"\xff,four\r\n"
        b"5,fi\0ve\r\n"
        b'6,"si""x"\r\n'
        b'7,x"y,"z\r\n'
        b'8,"eight\r\n'
        b"9,ni\rne\r\n"
        b",\r\n"
        b"11,eleven"  # no line end
    )
    rows, rejected = rows_and_rejections(csv_of(tmp_path, data))
    assert rows == [["1", "one"], ["6", 'si"x'], ["", ""], ["11", "eleven"]]
    assert rejected == [
        (1, "fewer than 2 fields"),
        (2, "more than 2 fields"),
        (3, "not utf-8 text; is source.encoding that of the file?"),
        (4, "NUL byte"),
        (6, "unclosed quote or stray carriage return"),
        (7, "unclosed quote or stray carriage return"),
        (8, "unclosed quote or stray carriage return"),
    ]


@given(st.lists(st.text(st.sampled_from('ab,"\r\n\0é'), max_size=8), max_size=12))
@settings(
    max_examples=150,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
def test_bad_line_does_not_affect_its_neighbors(tmp_path: Path, lines: list[str]) -> None:
    """Each line is judged in a file as it is judged alone."""
    clean = [line.replace("\n", "") for line in lines]
    records = [line for line in clean if line not in {"", "\r"}]
    (tmp_path / "x.csv").write_bytes("\n".join([*clean, "good,good", ""]).encode())
    file_format = DelimitedFormat(columns=["a", "b"], header=False)
    rows, rejected = flatten_chunks(read(files(tmp_path / "x.csv", DelimitedReader(file_format))))
    assert rows[-1][1] == {"a": "good", "b": "good"}
    assert len(rows) + len(rejected) == len(records) + 1
    for i, record in enumerate(records):
        (tmp_path / "one.csv").write_bytes(f"{record}\n".encode())
        alone, _ = flatten_chunks(read(files(tmp_path / "one.csv", DelimitedReader(file_format))))
        here = [row for offset, row in rows if offset == i]
        assert here == [row for _, row in alone]


def test_unclosed_quote_rejects_only_its_line(tmp_path: Path) -> None:
    data = b'a,b\n1,"x\ny"\n2,"z\n3,w\n4,v\n'
    rows, rejected = rows_and_rejections(
        csv_of(tmp_path, data, DelimitedFormat(newlines_in_values=True))
    )
    assert rows == [["1", "x\ny"], ["3", "w"], ["4", "v"]]
    assert rejected == [(1, "quote that is never closed")]


@pytest.mark.parametrize("newlines_in_values", [False, True])
def test_huge_lines_are_rejected_without_being_buffered(
    tmp_path: Path, newlines_in_values: bool
) -> None:
    huge = b"x" * 3_000_000
    data = (
        b"a,b\n1,2\n" + huge + b",1\n3,4\n" + huge + b"\n5,6\n" + b"y" * 300 + b",1\n7,8\n" + huge
    )
    file_format = DelimitedFormat(max_record_bytes=200, newlines_in_values=newlines_in_values)
    rows, rejected = rows_and_rejections(csv_of(tmp_path, data, file_format))
    assert rows == [["1", "2"], ["3", "4"], ["5", "6"], ["7", "8"]]
    assert rejected == [(i, "longer than 200 bytes") for i in (1, 3, 5, 7)]
    assert all(
        len(r.record) <= 1_000
        for c in read(csv_of(tmp_path, data, file_format))
        for r in c.rejected
    )


def test_file_with_no_expected_column_raises_an_error_listing_its_columns(
    tmp_path: Path,
) -> None:
    (tmp_path / "x.csv").write_text("a,b\n1,2\n")
    with pytest.raises(SourceError, match="no column c, d; it has a, b"):
        read(files(tmp_path / "x.csv", DelimitedReader(select=["c", "d"])))
    (chunk,) = read(files(tmp_path / "x.csv", DelimitedReader(select=["b"])))
    assert chunk.columns.to_pydict() == {"b": ["2"]}


def test_a_header_that_names_a_column_twice_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(SourceError, match="has duplicate column names: 1"):
        read(csv_of(tmp_path, b"1,2,1\n3,4,5\n"))


def test_an_undecodable_header_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(SourceError, match=r"header of .* is not utf-8 text; set source.encoding"):
        read(csv_of(tmp_path, b"\xff,b\n1,2\n"))


def test_quoted_header_is_parsed_like_a_record(tmp_path: Path) -> None:
    (chunk,) = read(csv_of(tmp_path, b'"a,1",b\n1,2\n'))
    assert chunk.columns.schema.names == ["a,1", "b"]


@pytest.mark.parametrize(
    ("written", "said"),
    [
        ("latin-1", "latin-1"),
        ("utf-8-sig", "utf-8"),
        ("utf-16", "utf-8"),  # its byte order mark counts
        ("utf-32", "utf-8"),
        ("utf-16-be", "utf-16-be"),
        ("shift-jis", "shift-jis"),
    ],
)
def test_other_encodings_are_decoded(tmp_path: Path, written: str, said: str) -> None:
    word = "表" if written == "shift-jis" else "é"
    long = word * 999
    text = f"a,b\n{word},2\n" + f"{long},y\n" * 2_500  # several blocks
    rows, rejected = rows_and_rejections(
        csv_of(tmp_path, text.encode(written), DelimitedFormat(encoding=said))
    )
    assert rejected == []
    assert rows[0] == [word, "2"]
    assert rows[1:] == [[long, "y"]] * 2_500


def test_lone_utf_16_surrogate_rejects_its_record(tmp_path: Path) -> None:
    text = "a,b\n1,2\nx\ud83d,3\n4,5\n"
    data = b"\xff\xfe" + text.encode("utf-16-le", "surrogatepass")
    rows, rejected = rows_and_rejections(csv_of(tmp_path, data))
    assert rows == [["1", "2"], ["4", "5"]]
    assert [offset for offset, _ in rejected] == [1]


def test_only_a_quoted_value_may_have_a_carriage_return(tmp_path: Path) -> None:
    data = b'a,b\n1,"x""\ry"\n2,5"\r3,6"\n"\r4",z\r\n'
    rows, rejected = rows_and_rejections(csv_of(tmp_path, data))
    assert rows == [["1", 'x"\ry'], ["\r4", "z"]]
    assert rejected == [(1, "unclosed quote or stray carriage return")]


def test_a_record_may_lack_only_the_columns_that_woocommerce_appends(tmp_path: Path) -> None:
    data = b'ID,Name,Attribute 1 name,Meta: x\n1,"a,b"\r\n2\n3,c,size\n4,d,size,y\n'
    rows, rejected = rows_and_rejections(csv_of(tmp_path, data))
    assert rows == [["1", "a,b", "", ""], ["3", "c", "size", ""], ["4", "d", "size", "y"]]
    assert rejected == [(1, "fewer than 4 fields")]


def test_lines_may_end_with_carriage_returns_alone(tmp_path: Path) -> None:
    rows, rejected = rows_and_rejections(csv_of(tmp_path, b"a,b\r1,2\r3,4\r"))
    assert (rows, rejected) == ([["1", "2"], ["3", "4"]], [])


def test_ambiguous_separator_in_the_data_is_never_used_as_the_delimiter(tmp_path: Path) -> None:
    file_format = DelimitedFormat("::", columns=["a", "b"], header=False, quote=None)
    rows, rejected = rows_and_rejections(csv_of(tmp_path, b"1::2\n1\x1f2\n", file_format))
    assert rows == [["1", "2"]]
    assert rejected == [(1, "unit separator in the data")]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"delimiter": ""}, "one or more"),
        ({"delimiter": "::"}, "set quote to null"),
        ({"quote": "''"}, "one ASCII character"),
        ({"quote": None, "newlines_in_values": True}, "needs a quote"),
        ({"header": False}, "needs its field names in columns"),
        ({"encoding": "nope"}, "unknown encoding"),
        ({"encoding": "base64"}, "not a text encoding"),
    ],
)
def test_invalid_formats_are_rejected(options: dict[str, object], message: str) -> None:
    with pytest.raises(SourceSpecError, match=message):
        DelimitedFormat(**options)  # type: ignore[arg-type]


@pytest.mark.parametrize("enclosed", [0, 1, 5])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_two_stray_quotes_reject_one_line_and_merge_none(
    tmp_path: Path, enclosed: int, end: str
) -> None:
    lines = ["a,b,c", "0,u,x", '1,"u,v","Best of', *["2,u,x"] * enclosed, '3,u,vinyl 12"', "4,u,x"]
    data = "".join(line + end for line in lines).encode()
    source = csv_of(tmp_path, data, DelimitedFormat(newlines_in_values=True))
    rows, rejected = rows_and_rejections(source)
    assert [row[2] for row in rows] == ["x", *["x"] * enclosed, 'vinyl 12"', "x"]
    assert [offset for offset, _ in rejected] == [1]


@pytest.mark.parametrize(
    "value",
    [
        "17 Main St, Apt 4\nSpringfield, IL, USA\nThanks, Bob",
        "17 Main St\nSpringfield, IL, USA",
        "Dear Ann\n" + "1, green, blue\nand more\n" * 9 + "Bob",
    ],
    ids=["commas in the first line", "as many commas as a record", "letter"],
)
def test_lines_of_text_with_commas_stay_one_value(tmp_path: Path, value: str) -> None:
    data = f'a,b,c\n0,u,x\n1,u,"{value}"\n4,u,x\n'.encode()
    source = csv_of(tmp_path, data, DelimitedFormat(newlines_in_values=True))
    rows, rejected = rows_and_rejections(source)
    assert ([row[2] for row in rows], rejected) == (["x", value, "x"], [])


@pytest.mark.parametrize("select", [["item_id"], ["item_id", "Größe"], ["Größe", "item_id"]])
def test_a_repeated_header_is_skipped_in_any_spelling(tmp_path: Path, select: list[str]) -> None:
    lines = [
        "Item ID,Größe",
        "a,1",
        "ITEM_ID,GRÖßE",
        "\ufeffitemId,größe",
        "Item ID,Größe",
        "Item ID,2",
    ]
    (tmp_path / "x.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")
    [chunk] = read(files(tmp_path / "x.csv", DelimitedReader(select=select, known=["Größe"])))
    assert (chunk.columns["item_id"].to_pylist(), chunk.skipped) == (["a", "Item ID"], 3)


def test_a_utf_8_byte_order_mark_overrides_a_legacy_encoding(tmp_path: Path) -> None:
    source = csv_of(
        tmp_path, "a,b\nŁódź,1\n".encode("utf-8-sig"), DelimitedFormat(encoding="cp1250")
    )
    assert rows_and_rejections(source) == ([["Łódź", "1"]], [])


@pytest.mark.parametrize("key", ["delimiter", "quote"])
def test_a_delimiter_or_quote_outside_ascii_is_rejected(key: str) -> None:
    with pytest.raises(SourceSpecError, match="ASCII character"):
        DelimitedFormat(**{key: "\u00a7"})
