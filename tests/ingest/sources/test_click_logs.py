"""The Criteo and Avazu logs: small files in their form, and the published ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.ingest.sources.published_data import data_file
from tests.ingest.sources.reading import files, read_all_chunks
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.datasets.click_logs import CRITEO_COLUMNS, AvazuReader, criteo_reader

if TYPE_CHECKING:
    from pathlib import Path


def test_criteo_reader_requires_forty_columns(tmp_path: Path) -> None:
    good = "\t".join(["1", *["7"] * 13, *["ab"] * 25, ""])
    (tmp_path / "train.txt").write_text(f"{good}\n{good}\tx\n")
    chunks = read_all_chunks(files(tmp_path / "train.txt", criteo_reader()))
    assert chunks[0].columns.schema.names == list(CRITEO_COLUMNS)
    assert chunks[0].columns["C26"].to_pylist() == [""]
    assert chunks[0].rejected[0].reason == "more than 40 fields"


def test_avazu_hours_become_event_time(tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text(
        "id,click,hour\n1,0,14102100\n2,1,141021\n3,1,14102125\n4,0,14102101\n5,0,１4102101\n"
    )
    (chunk,) = read_all_chunks(files(tmp_path / "train.csv", AvazuReader()))
    assert chunk.columns["event_ts_us"].to_pylist() == [1413849600000000, 1413853200000000]
    assert [(r.offset, r.reason) for r in chunk.rejected] == [
        (i, "hour is not YYMMDDHH") for i in (1, 2, 4)
    ]


def test_avazu_reader_rejects_a_csv_without_an_hour_column(tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text("id,click\n1,0\n")
    with pytest.raises(SourceError, match="no column hour"):
        read_all_chunks(files(tmp_path / "train.csv", AvazuReader()))


def test_real_criteo_data_is_read() -> None:
    chunks = read_all_chunks(files(data_file("criteo-10k/train.txt.gz"), criteo_reader()))
    labels = [label for chunk in chunks for label in chunk.columns["label"].to_pylist()]
    assert len(labels) == 10_000
    assert labels.count("1") / 10_000 == pytest.approx(0.218, abs=0.001)


def test_real_avazu_data_is_read() -> None:
    chunks = read_all_chunks(files(data_file("avazu-10k/train.csv.gz"), AvazuReader()))
    clicks = [click for chunk in chunks for click in chunk.columns["click"].to_pylist()]
    assert len(clicks) == 9_999
    assert clicks.count("1") / 9_999 == pytest.approx(0.17, abs=0.01)
