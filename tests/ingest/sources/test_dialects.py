"""Delimited files as programs really write them: read where that is beyond doubt."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.ingest.sources.reading import files, flatten_chunks, read
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_text import DelimitedFormat
from trilith.ingest.sources.file_access.files import find_files

if TYPE_CHECKING:
    from pathlib import Path

ROWS = [("1", "u1", "Lamp, brass"), ("2", "u2", "Vase"), ("3", "u3", "")]
NAMES = ["at", "user", "item"]


def csv_of(tmp_path: Path, text: str | bytes) -> Path:
    path = tmp_path / "x.csv"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


@pytest.mark.parametrize(
    "text",
    [
        'at,user,item\r\r\n1,u1,"Lamp, brass"\r\r\n2,u2,Vase\r\r\n3,u3,\r\r\n',
        'sep=,\nat,user,item\n1,u1,"Lamp, brass"\n2,u2,Vase\n3,u3,\n',
        '"sep=;"\r\nat;user;item\r\n1;u1;Lamp, brass\r\n2;u2;Vase\r\n3;u3;\r\n',
        "at;user;item\n1;u1;Lamp, brass\n2;u2;Vase\n3;u3;\n",
        "at\tuser\titem\n1\tu1\tLamp, brass\n2\tu2\tVase\n3\tu3\t\n",
        'Report,Clicks\nof,"March, 2026"\n\nat,user,item\n1,u1,"Lamp, brass"\n2,u2,Vase\n3,u3,\n',
        'at, user, item\n1, u1, "Lamp, brass"\n2, u2, Vase\n3, u3, \n',
        "at | user | item\n1 | u1 | Lamp, brass\n2 | u2 | Vase\n3 | u3 | \n",
        'at,user,item\n1,u1,Lamp\\, brass\n2,u2,"Vase"\n3,u3,\n',
        'At,USER,I-tem\n1,u1,"Lamp, brass"\n2,u2,Vase\n3,u3,\n',
        '\ufeff\ufeffat,user,item\n1,u1,"Lamp, brass"\n2,u2,Vase\n3,u3,\n',
    ],
)
def test_dialect_is_detected_from_the_selected_columns(tmp_path: Path, text: str) -> None:
    source = files(csv_of(tmp_path, text), DelimitedReader(select=NAMES, chunk_rows=2))
    rows, rejected = flatten_chunks(read(source))
    assert [tuple(row.values()) for _, row in rows] == ROWS
    assert ([offset for offset, _ in rows], rejected) == ([0, 1, 2], [])


@pytest.mark.parametrize(
    ("written", "value"),
    [
        (r'"Lamp 12\" brass"', 'Lamp 12" brass'),
        (r'"Chair \"Oslo\", used"', 'Chair "Oslo", used'),
        (r'"12\""', '12"'),
        (r'"a \\\" b"', 'a \\" b'),
        ('"C:\\temp\\"', "C:\\temp\\"),
        ('"C:\\temp\\, D:\\"', "C:\\temp\\, D:\\"),
        ('"say ""hi"" \\"', 'say "hi" \\'),
        (r"C:\temp", r"C:\temp"),
        (r"\N", r"\N"),
        ('12" lamp', '12" lamp'),
    ],
)
def test_backslash_escapes_a_quote_only_if_the_record_parses_no_other_way(
    tmp_path: Path, written: str, value: str
) -> None:
    path = csv_of(tmp_path, f"at,item,clicked\n1,{written},0\n2,Vase,1\n")
    rows, rejected = flatten_chunks(read(files(path, DelimitedReader())))
    assert [tuple(row.values()) for _, row in rows] == [("1", value, "0"), ("2", "Vase", "1")]
    assert not rejected


@pytest.mark.parametrize("header", [True, False])
def test_repeated_header_is_skipped(tmp_path: Path, header: bool) -> None:
    path = csv_of(tmp_path, "at,user\n1,u1\n2,user\n\ufeffat,user\n3,u3\n")
    columns = None if header else ["at", "user"]
    reader = DelimitedReader(DelimitedFormat(header=header, columns=columns), select=["user"])
    [chunk] = files(path, reader).read("x.csv", 0)
    first = 0 if header else 1
    assert chunk.columns["user"].to_pylist() == ["u1", "user", "u3"]
    assert chunk.offsets.tolist() == [first, first + 1, first + 3]
    assert (chunk.skipped, list(chunk.rejected)) == (1 + first, [])


def test_record_containing_a_missing_column_name_is_not_treated_as_a_header(tmp_path: Path) -> None:
    path = csv_of(tmp_path, "at,user\n1,price\n2,item\n")
    rows, _ = flatten_chunks(read(files(path, DelimitedReader(select=["at", "price", "item"]))))
    assert [row for _, row in rows] == [{"at": a, "price": None, "item": None} for a in "12"]


def test_delimiter_is_detected_without_a_job_if_every_line_has_it(tmp_path: Path) -> None:
    path = csv_of(tmp_path, "at;user\n1;u1\n")
    assert flatten_chunks(read(files(path, DelimitedReader())))[0] == [
        (0, {"at": "1", "user": "u1"})
    ]
    path = csv_of(tmp_path, "at;user\n1\n")
    assert flatten_chunks(read(files(path, DelimitedReader())))[0] == [(0, {"at;user": "1"})]


def test_quoted_newline_is_kept_and_a_stray_quote_rejects_only_its_line(
    tmp_path: Path,
) -> None:
    path = csv_of(
        tmp_path,
        'a,b\n1,"two\nlines"\n2,12" lamp\n3,"x"\n4,"""a\nb"",\nc"\n5,"never\n6,"y"\n7,"5\\" lamp"\n8,z\n',
    )
    reader = DelimitedReader(DelimitedFormat(newlines_in_values=True))
    rows, rejected = flatten_chunks(read(files(path, reader)))
    assert [(offset, row["a"], row["b"]) for offset, row in rows] == [
        (0, "1", "two\nlines"),
        (1, "2", '12" lamp'),
        (2, "3", "x"),
        (3, "4", '"a\nb",\nc'),
        (5, "6", "y"),
        (6, "7", '5" lamp'),
        (7, "8", "z"),
    ]
    assert [record.offset for record in rejected] == [4]


def test_spaces_after_header_delimiters_are_also_stripped_from_values(tmp_path: Path) -> None:
    path = csv_of(tmp_path, 'at, user\n1, "u1, u2"\n2,u3\n')
    rows, _ = flatten_chunks(read(files(path, DelimitedReader())))
    assert [row for _, row in rows] == [{"at": "1", "user": "u1, u2"}, {"at": "2", "user": "u3"}]


def test_column_keeps_its_name_next_to_a_similarly_named_one(tmp_path: Path) -> None:
    path = csv_of(tmp_path, "at,User,USER\n1,u1,u2\n")
    assert DelimitedReader(select=["at", "user"]).columns(*find_files(str(path))) == [
        "at",
        "User",
        "USER",
    ]
