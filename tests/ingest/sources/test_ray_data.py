"""Parquet through Ray Data: the chunks of the plain reader, whoever decodes them."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.e2e.jobs import job_text
from tests.ingest.sources.reading import files
from tests.ray_cluster import add_head
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.sources import ray_data
from trilith.ingest.sources.formats.columnar import ParquetReader
from trilith.ingest.sources.ray_data import RayDataParquetReader
from trilith.job import parse_job
from trilith.job.opening.formats import ReadOptions, make_reader

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.ingest.stream.source import Source

pytest.importorskip("pandas", reason="needs the 'data' extra")
# By file: rows, and rows of a group. Groups below, at and above what the reader cuts them into.
FILES = {"a.parquet": (1_000, 100), "b.parquet": (150_000, 70_000), "c.parquet": (1, 10)}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    found = tmp_path_factory.mktemp("parquet")
    rng = np.random.default_rng(3)
    for name, (rows, group_rows) in FILES.items():
        numbers = rng.integers(0, 50, rows)
        table = pa.table(
            {
                "ts": np.arange(rows),
                "user": pa.array([f"u{number}" if number else None for number in numbers]),
                "tags": pa.array([list(range(number % 4)) for number in numbers]),
                "price": rng.random(rows),
            }
        )
        pq.write_table(table, found / name, row_group_size=group_rows)
    return found


@pytest.fixture(scope="module")
def _connected() -> Iterator[None]:
    """To a cluster of one machine."""
    from ray.cluster_utils import Cluster

    cluster = Cluster()
    try:
        add_head(cluster)
        with connect_to_cluster(cluster.address):
            yield
    finally:
        cluster.shutdown()


def chunks(source: Source, partition: str, begin: int) -> list[tuple[int, int, pa.RecordBatch]]:
    found = []
    for chunk in source.read(partition, begin):
        assert chunk.offsets.tolist() == list(range(chunk.span.begin, chunk.span.end))
        found.append((chunk.span.begin, chunk.span.end, chunk.columns))
    return found


@pytest.mark.system
@pytest.mark.usefixtures("_connected")
@pytest.mark.parametrize(
    ("partition", "begin"),
    [
        ("a.parquet", 0),
        ("a.parquet", 99),
        ("a.parquet", 100),
        ("a.parquet", 1_000),
        ("b.parquet", 0),
        ("b.parquet", 65_536),
        ("b.parquet", 139_999),
        ("c.parquet", 0),
    ],
)
def test_chunks_match_the_plain_reader_from_any_offset(
    folder: Path, partition: str, begin: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_data, "_TASK_BYTES", 1 << 14)
    for select in (None, ["ts", "tags"]):
        plain = files(folder, ParquetReader(select=select))
        source = files(folder, RayDataParquetReader(select=select))
        assert source.partitions() == plain.partitions()
        assert chunks(source, partition, begin) == chunks(plain, partition, begin)


@pytest.mark.system
@pytest.mark.usefixtures("_connected")
def test_reader_that_stops_early_does_not_block_the_next(folder: Path) -> None:
    source = files(folder, RayDataParquetReader(chunk_rows=10))
    for _ in range(3):
        reading = source.read("b.parquet", 5)
        assert next(reading).span.begin == 5
        reading.close()  # type: ignore[attr-defined]
    assert len(chunks(source, "c.parquet", 0)) == 1


@pytest.mark.system
@pytest.mark.usefixtures("_connected")
def test_unreadable_files_are_reported_by_name(folder: Path, tmp_path: Path) -> None:
    whole = (folder / "a.parquet").read_bytes()
    (tmp_path / "cut.parquet").write_bytes(whole[:-9])
    # The footer is whole, and a page of the last group is not.
    at = len(whole) // 2
    (tmp_path / "flipped.parquet").write_bytes(whole[:at] + bytes(64) + whole[at + 64 :])
    source = files(tmp_path, RayDataParquetReader())
    for name in ("cut.parquet", "flipped.parquet"):
        with pytest.raises(SourceError, match=f"{name} is damaged or incomplete"):
            list(source.read(name, 0))
    with pytest.raises(SourceError, match="truncated to 1 records"):
        list(files(folder, RayDataParquetReader()).read("c.parquet", 2))
    with pytest.raises(SourceError, match="has no column nothing"):
        list(files(folder, RayDataParquetReader(select=["nothing"])).read("c.parquet", 0))


@pytest.mark.system
@pytest.mark.usefixtures("_connected")
def test_one_machine_runs_no_more_tasks_than_it_has_cores(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = ray_data._decode_groups

    def decode_alone(wanted: pa.Table, **named: Any) -> Iterator[pa.Table]:
        (tmp_path / "busy").mkdir()  # fails if another task is running
        threading.Event().wait(0.3)
        (tmp_path / "busy").rmdir()
        yield from decode(wanted, **named)

    monkeypatch.setattr(ray_data, "_TASK_BYTES", 1)
    monkeypatch.setattr(ray_data, "available_cpus", lambda: 1)
    monkeypatch.setattr(ray_data, "_decode_groups", decode_alone)
    assert chunks(files(folder, RayDataParquetReader()), "a.parquet", 0)[-1][1] == 1_000


def test_error_outside_a_cluster_suggests_a_fix(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ray

    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    with pytest.raises(SourceError, match="add --cluster, or remove read_with"):
        next(iter(files(folder, RayDataParquetReader()).read("a.parquet", 0)))
    monkeypatch.setattr("importlib.util.find_spec", lambda _: None)
    with pytest.raises(SourceSpecError, match=r"install Trilith with the 'data' extra"):
        RayDataParquetReader()


def test_a_job_file_chooses_the_reader(folder: Path) -> None:
    for read_with, kind in (("pyarrow", ParquetReader), ("ray_data", RayDataParquetReader)):
        text = job_text(
            source={"format": "parquet", "path": str(folder), "read_with": read_with},
            features=[{"name": "user", "kind": "categorical"}],
            label={"column": "price"},
        )
        section: Any = parse_job(text, folder=folder).settings.source
        assert type(make_reader(section, ReadOptions(["user"]))) is kind
