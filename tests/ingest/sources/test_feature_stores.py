"""A job reads the offline tables of Feast, Databricks and SageMaker, given only their path."""

from __future__ import annotations

import shutil
import sys
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any
from unittest.mock import ANY

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.cluster.fleet.local.operated import result
from tests.e2e.jobs import write_job
from tests.ingest.sources.iceberg_catalog import memory_catalog
from tests.more import extra_cases
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.formats.columnar import ParquetReader
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from pathlib import Path

BEGIN = datetime(2026, 3, 1, 22, tzinfo=UTC)
IDS = ("driver_id", "profile.city", "attrs.os", "region", "day", "created")
FEATURES = [
    *(
        {"name": column.replace(".", "_"), "kind": "categorical", "column": column}
        for column in IDS
    ),
    {"name": "tags", "kind": "multi_valued"},
    {"name": "rate", "kind": "numeric"},
]


def feature_rows(begin: int, end: int, unit: Any = "us", zone: str = "UTC") -> pa.Table:
    """Return rows of a feature view, one for each minute."""
    rows = [
        {
            "driver_id": 1_000 + n % 7,
            "event_timestamp": BEGIN + timedelta(minutes=n),
            "created": BEGIN + timedelta(days=2 + n // 100),
            "day": (BEGIN + timedelta(minutes=n)).date(),
            "region": ("eu/west", "us east", None)[n % 3],
            "rate": n % 10 / 8,
            "tags": ["a", "b", "c"][: n % 4],
            "profile": {"city": f"c{n % 5}", "age": n % 40},
            "attrs": {"os": f"o{n % 4}"},
            "click": n % 5 == 0,
        }
        for n in range(begin, end)
    ]
    types: Any = {
        "driver_id": pa.int64(),
        "event_timestamp": pa.timestamp(unit, zone),
        "created": pa.timestamp(unit, zone),
        "day": pa.date32(),
        "region": pa.string(),
        "rate": pa.float32(),
        "tags": pa.list_(pa.string()),
        "profile": pa.struct([("city", pa.string()), ("age", pa.int32())]),
        "attrs": pa.map_(pa.string(), pa.string()),
        "click": pa.bool_(),
    }
    return pa.Table.from_pylist(rows, pa.schema(types))


def plan_of(folder: Path, path: Path, order_by: str | None = None, **changes: Any) -> Any:
    keys = {
        "source": {"format": "parquet", "path": str(path), "order_by": order_by},
        "features": FEATURES,
        "event_time": {"column": "event_timestamp"},
        "label": {"column": "click"},
    }
    return resolve_plan(load_job(write_job(folder, **{**keys, **changes})))


def run_job(plan: Any) -> dict[str, Any]:
    with LocalRun(plan, clock=ManualClock(), serve=False) as run:
        return result(run, run.run())


def keys_read(plan: Any) -> list[int]:
    chunks = (chunk for name in plan.source.partitions() for chunk in plan.source.read(name, 0))
    return sorted(key for chunk in chunks for key in chunk.columns["driver_id"].to_pylist())


def feast(folder: Path) -> Path:
    delta = pytest.importorskip("deltalake", reason="deltalake is not installed")
    for begin in (0, 100):
        rows = feature_rows(begin, begin + 100, "ns", "Europe/Berlin")
        delta.write_deltalake(str(folder), rows, partition_by=["day", "region"], mode="append")
    return folder


def databricks(folder: Path) -> Path:
    """Write a Delta table that is clustered by its key, with column mapping and a change data feed."""
    delta = pytest.importorskip("deltalake", reason="deltalake is not installed")
    settings = {"delta.columnMapping.mode": "name", "delta.enableChangeDataFeed": "true"}
    rows = feature_rows(0, 200).sort_by("driver_id")
    delta.write_deltalake(str(folder), rows, partition_by=["region"], configuration=settings)
    return folder


def sagemaker(folder: Path) -> Path:
    """Write an Iceberg table as SageMaker does, and return its data folder.

    The times are strings, the files of overwritten rows remain, and one entity is marked as deleted.
    """
    pytest.importorskip("pyiceberg", reason="pyiceberg is not installed")

    plain = feature_rows(0, 200)
    added = [(name, pa.timestamp("us", "UTC")) for name in ("write_time", "api_invocation_time")]
    fields: Any = plain.schema.set(1, pa.field("event_timestamp", pa.string()))
    schema = pa.schema([*fields, *added, ("is_deleted", pa.bool_())])
    rows = [
        {**row, "event_timestamp": f"{row['event_timestamp']:%FT%TZ}", "is_deleted": False}
        for row in plain.to_pylist()
    ]
    deleted = {"driver_id": 999, "event_timestamp": f"{BEGIN:%FT%TZ}", "is_deleted": True}
    catalog = memory_catalog(folder)
    catalog.create_namespace("d")
    table = catalog.create_table("d.stats", schema=schema)
    with table.update_spec() as spec:
        spec.add_identity("day")
    table.append(pa.Table.from_pylist(rows[:50], schema))
    table.overwrite(pa.Table.from_pylist([deleted, *rows], schema))
    return folder / "d" / "stats" / "data"


@pytest.fixture(scope="module")
def offline_store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return sagemaker(tmp_path_factory.mktemp("sagemaker"))


@pytest.fixture(scope="module")
def single_file_result(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("plain")
    pq.write_table(feature_rows(0, 200), folder / "stats.parquet")
    outcome = run_job(plan_of(folder, folder / "stats.parquet"))
    assert outcome["examples"] == 200
    return outcome


@pytest.mark.system
@pytest.mark.parametrize(
    ("write", "order_by"), [(feast, None), *extra_cases([(databricks, "event_timestamp")])]
)
def test_delta_table_trains_the_same_model_as_a_single_file(
    tmp_path: Path, single_file_result: dict[str, Any], write: Any, order_by: str | None
) -> None:
    assert run_job(plan_of(tmp_path, write(tmp_path / "stats"), order_by)) == single_file_result


@pytest.mark.system
def test_sagemaker_offline_store_trains_like_a_single_file(
    tmp_path: Path, single_file_result: dict[str, Any], offline_store: Path
) -> None:
    # The digests differ, because they include the stream offset, which counts the deleted entity.
    assert run_job(plan_of(tmp_path, offline_store)) == {**single_file_result, "digest": ANY}
    marked = [*FEATURES, {"name": "is_deleted", "kind": "categorical"}]
    assert keys_read(plan_of(tmp_path, offline_store, features=marked))[:2] == [999, 1_000]


@pytest.mark.more
def test_next_run_trains_on_appended_rows(tmp_path: Path) -> None:
    delta = pytest.importorskip("deltalake", reason="deltalake is not installed")
    table = feast(tmp_path / "stats")
    assert run_job(plan_of(tmp_path, table, store={"url": "store"}))["examples"] == 200
    delta.write_deltalake(str(table), feature_rows(200, 250), mode="append")
    assert run_job(plan_of(tmp_path, table, store={"url": "store"}))["examples"] == 250


def test_unknown_struct_member_is_rejected(tmp_path: Path, offline_store: Path) -> None:
    features = [{"name": "city", "kind": "categorical", "column": "profile.cty"}]
    with pytest.raises(JobFileError, match=r"profile\.cty, did you mean profile\.city"):
        plan_of(tmp_path, offline_store.parent, features=features)


def test_moved_table_is_read_from_its_new_location(tmp_path: Path) -> None:
    written = sagemaker(tmp_path / "bucket").parent
    before = plan_of(tmp_path, written)
    keys = keys_read(before)
    # If only the metadata is copied, the job still reads the data files at their original paths.
    shutil.copytree(written / "metadata", tmp_path / "copy" / "metadata")
    metadata_only = plan_of(tmp_path, tmp_path / "copy")
    assert keys_read(metadata_only) == keys
    shutil.move(written / "data", tmp_path / "copy")
    shutil.rmtree(written)
    for earlier in (before, metadata_only):
        moved = plan_of(tmp_path, tmp_path / "copy")
        assert moved.source.match_partitions(earlier.source.partitions()) == []
        assert moved.source.partitions() == earlier.source.partitions()
        assert keys_read(moved) == keys


def test_job_that_read_the_data_folder_as_plain_files_can_resume(
    tmp_path: Path,
    offline_store: Path,
) -> None:
    plain = FileSource(find_files(str(offline_store)), ParquetReader()).partitions()
    source = plan_of(tmp_path, offline_store).source
    assert source.match_partitions(plain) == []
    assert {*source.partitions()} < {*plain}


def test_data_folder_is_never_read_as_plain_files(
    tmp_path: Path, offline_store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    features = [{"name": "city", "kind": "categorical", "column": "town"}]
    with pytest.raises(JobFileError, match="town"):
        plan_of(tmp_path, offline_store, features=features)
    monkeypatch.setitem(sys.modules, "pyiceberg.table.metadata", None)
    with pytest.raises(JobFileError, match="install Trilith with the 'iceberg' extra"):
        plan_of(tmp_path, offline_store)
