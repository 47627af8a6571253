"""Reading IDs without their strings gives the feature IDs, rejections and record texts of Arrow's parser."""

import random

import numpy as np
import pyarrow as pa
import pytest

from tests.more import extra_cases
from tests.seeds import seed_of
from trilith.ingest.arrow import concat_batches
from trilith.ingest.sources.csv import delimited_text, id_fields
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_format import DelimitedFormat
from trilith.ingest.sources.csv.id_fields import IdColumns
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.text import records
from trilith.ingest.stream.events import row_text
from trilith.model.columns.missing import USUAL_MISSING, MissingStrings
from trilith.model.fids import column_fids, value_identity

NAMES = ["a", "b", "unused", "c", "label", "time"]
USUAL = [
    *("", "0", "7", "-1", "007", "12.0", "+5", " 5", "NULL", "true", "False", "é", "a b", "a", "time"),
    *("68fd1e64", "123456789", "0123456789", "12345678x", str(1 << 48), "9" * 16, str(1 << 64), "x" * 40),
]  # fmt: skip
ODD = [
    '"',
    '"a',
    'a"',
    'a"b',
    '"a""b"',
    '"a,b"',
    '"a;b"',
    '"a\nb"',
    '"a" ',
    '"\\""',
    "a\\",
    "a,b",
    "a\rb",
    "\r",
    "\0",
]
ODD += ["\x1f", "1e+10", "1.5E7", "9" * 30 + ".0", "x" * 300, "\ufeff1"]  # fmt: skip


def random_file(rng):
    delimiter = rng.choice([",", ",", ";", "\t", "::"])
    quote = None if len(delimiter) > 1 else rng.choice(['"', '"', "'", None])
    encoding = rng.choice(["utf-8", "utf-8", "utf-16", "latin-1"])
    spans_lines = quote is not None and rng.random() < 0.5
    names, line_end = rng.sample(NAMES, len(NAMES)), rng.choice(["\n", "\r\n"])
    quoted, header = rng.choice([0, 0.3, 1]) if quote else 0, delimiter.join(names)
    lines = [header]
    for _ in range(150):
        fields = [rng.choice(USUAL) for _ in names]
        fields = [f"{quote}{text}{quote}" if rng.random() < quoted else text for text in fields]
        if rng.random() < 0.06:
            fields[rng.randrange(len(fields))] = rng.choice(ODD)
        ragged = [delimiter.join(fields[1:]), delimiter.join([*fields, "1"])]
        odd = [[header], ["\ufeff" + header], [""], ragged[:1], ragged[1:], ragged]
        lines += rng.choice(odd) if rng.random() < 0.04 else [delimiter.join(fields)]
    data = (line_end.join(lines) + rng.choice(["", line_end])).encode(encoding, "replace")
    if encoding == "utf-8" and rng.random() < 0.3:
        data = data.replace("é".encode(), b"\xff", 2)
    return data, DelimitedFormat(
        delimiter, quote=quote, newlines_in_values=spans_lines, encoding=encoding
    )


def training_view(chunks, ids):
    """Return all that training can see of the chunks, also after it joins them."""
    whole = concat_batches([chunk.columns for chunk in chunks])
    return [
        (chunk.span, chunk.offsets.tolist(), chunk.rejected, chunk.skipped) for chunk in chunks
    ], [
        (
            [
                column_fids(np.uint64(0), columns[name], ids.missing).tolist()
                for name in sorted(ids.names)
            ],
            [columns[name].to_pylist() for name in ("label", "time")],
            [row_text(columns, row) for row in range(columns.num_rows)],
        )
        for columns in (*(chunk.columns for chunk in chunks), whole)
    ]


@pytest.mark.parametrize("run", [0, *extra_cases(range(1, 20))])
def test_parsing_id_columns_directly_gives_the_same_ids_as_parsing_strings(
    tmp_path, monkeypatch, run
):
    monkeypatch.setattr(delimited_text, "_LEAST_FOR_IDS", 1)
    print("seed", seed := seed_of(run))
    rng, kinds = random.Random(seed), []  # noqa: S311  # test data
    for number in range(40):
        data, file_format = random_file(rng)
        (path := tmp_path / f"{number}.csv").write_bytes(data)
        [file] = find_files(str(path))
        missing = rng.choice([USUAL_MISSING, MissingStrings(("-1", "0", "a b", "true"))])
        ids = IdColumns(frozenset(["a", "b", "c", "absent"]), missing)
        select = rng.sample([*sorted(ids.names), "label", "time"], 6)
        options = {"select": select, "chunk_rows": rng.choice([3, 8, 70])}
        plain = list(DelimitedReader(file_format, **options).read(file, 0))
        direct = list(DelimitedReader(file_format, **options, ids=ids).read(file, 0))
        assert training_view(direct, ids) == training_view(plain, ids)
        kinds += [pa.int64() in chunk.columns.schema.types for chunk in direct[1:]]
    assert 0.3 < np.mean(kinds) < 0.9


@pytest.mark.parametrize(
    ("quote", "line_end"), [("", "\n"), ('"', "\n"), ("", "\r\n"), ('"', "\r\n")]
)
def test_fast_id_parser_handles_simple_csv_lines(quote, line_end):
    digits = [f"{first}{'1234567890987654321'[:size]}" for size in range(20) for first in "019-"]
    values = [
        *USUAL,
        *digits,
        *(
            text[:at] + sign + text[at:]
            for text in digits[29::8]
            for at in range(9)
            for sign in "/:"
        ),
    ]
    data = "".join(f"{at},{quote}{text}{quote}{line_end}" for at, text in enumerate(values))
    ids = IdColumns(frozenset(["id"]), USUAL_MISSING)
    columns = ids.parse(data.encode(), len(values), ",", '"', ["at", "id"], ["id", "at"])
    assert columns["id"].to_pylist() == [value_identity(text) for text in values]
    assert columns["at"].to_pylist() == [str(at) for at in range(len(values))]


def test_copied_substrings_equal_slices():
    print("seed", seed := seed_of(0))
    rng = np.random.default_rng(seed)
    for size in range(70):
        text = rng.integers(32, 127, size, np.uint8).tobytes()
        begins, ends = np.sort(rng.integers(0, size + 1, (2, size % 9), np.int32), axis=0)
        expected = [text[begin:end].decode() for begin, end in zip(begins, ends, strict=True)]
        assert id_fields._substrings(text, begins, ends).to_pylist() == expected


@pytest.mark.parametrize("alphabet", [b"\n", b"a", b"\n" + 4 * b'a,"\r\0\x8a'])
def test_newline_kernel_finds_every_newline(monkeypatch, alphabet):
    monkeypatch.setattr(records, "BLOCK_BYTES", 0)
    print("seed", seed := seed_of(0))
    rng = random.Random(seed)  # noqa: S311  # test data
    for size in range(200):
        text = bytes(rng.choices(alphabet, k=size))
        expected = [at for at, byte in enumerate(text) if byte == ord("\n")]
        assert records._find_newlines(np.frombuffer(text, np.uint8)).tolist() == expected
