"""Columns that stand in the path of a file."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import fsspec
import pyarrow as pa
import pyarrow.feather as feather
import pyarrow.parquet as pq
import pytest

from tests.ingest.sources.reading import files, rows
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.constant_columns import (
    ConstantColumnsReader,
    hive_partition_values,
)
from trilith.ingest.sources.formats.columnar import ArrowReader, ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

READERS: dict[str, Callable[[list[str]], Any]] = {
    "csv": lambda select: DelimitedReader(select=select),
    "jsonl": lambda select: JsonLinesReader(select=select),
    "parquet": lambda select: ParquetReader(select=select),
    "arrow": lambda select: ArrowReader(select=select),
}


def write(file: Path, **columns: list[Any]) -> None:
    """Records in the format that the suffix tells."""
    file.parent.mkdir(parents=True, exist_ok=True)
    table = pa.table(columns)
    match file.suffix:
        case ".csv":
            lines = [
                ",".join(columns),
                *(",".join(map(str, row)) for row in zip(*columns.values(), strict=True)),
            ]
            file.write_text("\n".join(lines) + "\n")
        case ".jsonl":
            file.write_text(
                "".join(f"{pa.scalar(row).as_py()}\n" for row in table.to_pylist()).replace(
                    "'", '"'
                )
            )
        case ".parquet":
            pq.write_table(table, file)
        case ".arrow":
            feather.write_feather(table, str(file))


def test_hive_partition_folders_are_parsed_into_column_values() -> None:
    path = "/lake/day=2026-03-02/city=S%C3%A3o%20Paulo/shop=__HIVE_DEFAULT_PARTITION__/a=b.csv"
    assert hive_partition_values(path) == {"day": "2026-03-02", "city": "São Paulo", "shop": None}
    assert hive_partition_values("/lake/=1/clicks.csv") == {}


@pytest.mark.parametrize("kind", READERS)
@pytest.mark.parametrize("pattern", ["clicks", "clicks/*/*", "clicks/country=FR/part.{}"])
def test_partition_columns_work_in_every_format(tmp_path: Path, kind: str, pattern: str) -> None:
    for country in ("DE", "FR"):
        write(tmp_path / "clicks" / f"country={country}" / f"part.{kind}", user=["a", "b"])
    select = ["country", "user"]
    source = files(
        tmp_path / pattern.format(kind), ConstantColumnsReader(READERS[kind](select), select)
    )
    present = ["FR"] if "FR" in pattern else ["DE", "FR"]
    assert rows(source) == [
        {"country": country, "user": user} for country in present for user in ("a", "b")
    ]


def test_partition_columns_are_read_on_other_file_systems() -> None:
    with fsspec.open("memory://lake/clicks/country=DE/part.csv", "w") as file:
        file.write("user\na\n")
    reader = ConstantColumnsReader(DelimitedReader(select=["user", "country"]), ["user", "country"])
    assert rows(files("memory://lake/clicks", reader)) == [{"user": "a", "country": "DE"}]


def test_record_value_takes_precedence_over_the_path_value(tmp_path: Path) -> None:
    write(tmp_path / "hour=7" / "part.parquet", user=["a", "b"], hour=[8, None])
    source = files(tmp_path, ConstantColumnsReader(ParquetReader(), None))
    assert rows(source) == [{"user": "a", "hour": 8}, {"user": "b", "hour": 7}]
    write(tmp_path / "hour=night" / "part.parquet", user=["a", "b"], hour=[8, None])
    source = files(tmp_path / "hour=night", ConstantColumnsReader(ParquetReader(), None))
    assert rows(source) == [{"user": "a", "hour": 8}, {"user": "b", "hour": None}]
