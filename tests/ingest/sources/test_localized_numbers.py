"""Numbers in text are read as their file means them, or refused with the setting that says it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pyarrow as pa
import pytest

from tests.ingest.sources.reading import files, flatten_chunks, read
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_text import DelimitedFormat
from trilith.ingest.sources.csv.localized_numbers import NumberNormalizer, NumberSeparators

if TYPE_CHECKING:
    from pathlib import Path


def prices(tmp_path: Path, texts: list[str], marks: NumberSeparators | None = None) -> list[str]:
    path = tmp_path / "x.csv"
    path.write_text("price;note\n" + "".join(f"{text};1.299,50\n" for text in texts))
    numbers = NumberNormalizer(["price"], marks or NumberSeparators())
    source = files(path, DelimitedReader(DelimitedFormat(";"), numbers=numbers))
    rows, rejected = flatten_chunks(read(source))
    assert not rejected
    assert {row["note"] for _, row in rows} == {"1.299,50"}
    return [row["price"] for _, row in rows]


@pytest.mark.parametrize(
    ("decimal", "thousands", "written", "plain"),
    [
        (",", ".", ["1.234,50", "-7,5", "1.299", "12", "1.234.567", ""], ["1234.50", "-7.5", "1299", "12", "1234567", ""]),
        (None, ".", ["1.299", "967", "7,5"], ["1299", "967", "7.5"]),
        (",", " ", ["1 234,50", "1\u202f234", "1\u00a0234,5"], ["1234.50", "1234", "1234.5"]),
        (None, ",", ["1,234.50", "12,34,567"], ["1234.50", "1234567"]),
        (None, "'", ["1'234.50", "1’234.50"], ["1234.50", "1234.50"]),
        (".", None, ["1.299", "967"] * 9 + ["2.500"], ["1.299", "967"] * 9 + ["2.500"]),
        (",", None, ["1,5e3", "unknown"], ["1.5e3", "unknown"]),
    ],
)  # fmt: skip
def test_numbers_are_parsed_with_the_configured_separators(
    tmp_path: Path, decimal: str | None, thousands: str | None, written: list[str], plain: list[str]
) -> None:
    assert prices(tmp_path, written, NumberSeparators(decimal, thousands)) == plain


def test_number_with_another_decimal_separator_is_invalid(tmp_path: Path) -> None:
    assert prices(tmp_path, ["12.5", "12,5"], NumberSeparators(",", ".")) == [
        "12.5 (the decimal sign is ,)",
        "12.5",
    ]


@pytest.mark.parametrize(
    ("written", "setting"),
    [
        (["1.234,50", "12,50"], "source.decimal: ','"),
        (["1.299"] * 30 + ["12,50"], "source.decimal: ','"),
        (["2.296", "967", "2.900", "426"] * 5, "source.thousands: '.'"),
    ],
)
def test_numbers_that_look_localized_are_rejected_with_the_setting_to_use(
    tmp_path: Path, written: list[str], setting: str
) -> None:
    with pytest.raises(SourceError, match=setting):
        prices(tmp_path, written)


@pytest.mark.parametrize(
    "written",
    [
        ["1.5", "12,50", "2.125"],
        ["1.125", "2.375", "3"] * 9,
        ["0.500", "1.250", "2"] * 9,
        ["1.250", "1000", "2"] * 9,
        ["1,234", "5"],
    ],
)
def test_plain_numbers_are_unchanged(tmp_path: Path, written: list[str]) -> None:
    assert prices(tmp_path, written) == written


def test_decimal_and_thousands_separators_must_differ() -> None:
    with pytest.raises(SourceSpecError, match="both"):
        NumberSeparators(",", ",")


def test_non_string_numbers_are_unchanged() -> None:
    column = pa.RecordBatch.from_pydict({"price": [1.5]})
    NumberNormalizer(["price"], NumberSeparators()).check(None, column)  # type: ignore[arg-type]
