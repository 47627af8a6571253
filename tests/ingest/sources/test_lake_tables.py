"""Folders that are tables: what their log says counts, and nothing else that lies there."""

from __future__ import annotations

import gzip
import json
import shutil
import sys
from datetime import date
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from tests.e2e.jobs import job_text
from tests.ingest.sources.iceberg_catalog import memory_catalog
from tests.ingest.sources.lake_tables import write_delta_by_hand
from tests.ingest.sources.reading import rows
from trilith.base.clock import ManualClock
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.formats.columnar import ParquetReader
from trilith.ingest.sources.ordering.ordered import OrderedReader
from trilith.ingest.sources.tables import iceberg
from trilith.ingest.sources.tables.opening import open_table
from trilith.ingest.sources.tables.source import TableSource
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan

CLICKS = pa.table({"at": [1, 2, 3], "user": ["a", "b", "c"], "day": [date(2026, 3, 2)] * 3})


def source_of(folder: Path, *select: str, order_by: str | None = None) -> TableSource:
    table = open_table(str(folder))
    assert table is not None
    if order_by is None:
        return TableSource(table, select)
    return TableSource(table, select, ordered=lambda reader: OrderedReader(reader, order_by))


def column(source: TableSource, name: str) -> list[Any]:
    return sorted(row[name] for row in rows(source))


def iceberg_table(folder: Path) -> Any:
    """An empty table at folder/d/clicks."""
    pytest.importorskip("pyiceberg", reason="pyiceberg is not installed")

    catalog = memory_catalog(folder)
    catalog.create_namespace("d")
    return catalog.create_table("d.clicks", schema=CLICKS.schema)


def test_delta_table_reads_only_the_files_in_its_log(tmp_path: Path) -> None:
    delta = pytest.importorskip("deltalake", reason="deltalake is not installed")
    folder = tmp_path / "clicks of März"
    delta.write_deltalake(str(folder), CLICKS, partition_by=["day", "user"])
    delta.write_deltalake(str(folder), CLICKS, mode="append")
    assert column(source_of(folder, "at", "day"), "at") == [1, 1, 2, 2, 3, 3]
    delta.DeltaTable(str(folder)).delete("at = 2")
    source = source_of(folder, "at", "user", "day")
    assert column(source, "user") == ["a", "a", "c", "c"]
    assert column(source, "day") == [date(2026, 3, 2)] * 4


def test_deleted_rows_keep_offsets_stable_and_columns_use_logical_names(
    tmp_path: Path,
) -> None:
    pytest.importorskip("deltalake", reason="deltalake is not installed")
    pytest.importorskip("pyroaring", reason="pyroaring is not installed")
    write_delta_by_hand(tmp_path / "clicks", deleted=[1, 3])
    source = source_of(tmp_path / "clicks", "user", "at")
    [name] = source.partitions()
    [chunk] = source.read(name, 0)
    assert chunk.columns.to_pylist() == [{"user": "a", "at": 1}, {"user": "c", "at": 3}]
    assert (chunk.offsets.tolist(), chunk.skipped, chunk.span.end) == ([0, 2], 2, 4)
    assert [chunk.offsets.tolist() for chunk in source.read(name, 1)] == [[2]]
    [chunk] = source_of(tmp_path / "clicks", "user", "at", order_by="user").read(name, 0)
    assert (chunk.offsets.tolist(), chunk.skipped, chunk.span.end) == ([0, 2], 2, 4)


def test_iceberg_table_reads_the_newest_snapshot(tmp_path: Path) -> None:
    table = iceberg_table(tmp_path)
    table.append(CLICKS)
    with table.update_schema() as change:
        change.rename_column("user", "visitor")
    table.append(CLICKS.rename_columns(["at", "visitor", "day"]))
    table.delete("at == 2")
    with table.update_schema() as change:
        change.delete_column("day")
    with table.update_schema() as change:
        change.add_column("day", change._schema.find_type("at"))
    source = source_of(tmp_path / "d" / "clicks", "visitor", "day")
    assert column(source, "visitor") == ["a", "a", "c", "c"]
    assert {row["day"] for row in rows(source)} == {None}  # another column than it was


def test_position_deletes_are_applied_and_equality_deletes_are_rejected(tmp_path: Path) -> None:
    table = iceberg_table(tmp_path)
    from pyiceberg.manifest import DataFile, DataFileContent, FileFormat
    from pyiceberg.typedef import Record

    table.append(CLICKS)
    [task] = table.scan().plan_files()
    deletes = tmp_path / "deletes.parquet"
    url = task.file.file_path
    pq.write_table(pa.table({"file_path": [url, url, "other"], "pos": [2, 0, 1]}), deletes)

    def add_deletes(content: DataFileContent) -> Path:
        file = DataFile.from_args(
            content=content,
            file_path=deletes.as_uri(),
            file_format=FileFormat.PARQUET,
            partition=Record(),
            record_count=3,
            file_size_in_bytes=deletes.stat().st_size,
        )
        file.spec_id = 0
        with table.transaction() as change, change.update_snapshot().fast_append() as snapshot:
            snapshot.append_data_file(file)
        return Path(table.metadata_location.removeprefix("file://"))

    assert column(source_of(add_deletes(DataFileContent.POSITION_DELETES), "at"), "at") == [2]
    with pytest.raises(SourceSpecError, match="equality delete files, which are not supported"):
        source_of(add_deletes(DataFileContent.EQUALITY_DELETES), "at")


def test_job_that_read_the_folder_as_plain_files_can_resume(tmp_path: Path) -> None:
    delta = pytest.importorskip("deltalake", reason="deltalake is not installed")
    delta.write_deltalake(str(tmp_path), CLICKS)
    [file] = tmp_path.glob("*.parquet")
    plain = FileSource(find_files(str(file)), ParquetReader()).partitions()
    source = source_of(tmp_path, "at")
    assert source.match_partitions(plain) == []
    assert source.partitions() == plain
    delta.write_deltalake(str(tmp_path), CLICKS, mode="append")
    delta.DeltaTable(str(tmp_path)).optimize.compact()
    source = source_of(tmp_path, "at")
    source.resume({plain[0]: 3}, 0)
    assert column(source, "at") == [1, 2, 3]


@pytest.mark.parametrize(
    ("log", "reported"),
    [
        ("_delta_log/0.json", "is a Delta table.* install Trilith with the 'delta' extra"),
        (
            "metadata/v1.metadata.json",
            "is an Iceberg table.* install Trilith with the 'iceberg' extra",
        ),
        (".hoodie/hoodie.properties", "is a Hudi table.* export the training data to plain"),
    ],
)
def test_unreadable_table_is_named_in_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, log: str, reported: str
) -> None:
    for library in ("deltalake", "pyiceberg.table.metadata"):
        monkeypatch.setitem(sys.modules, library, None)
    table = tmp_path / "lake" / "clicks"
    (table / log).parent.mkdir(parents=True)
    (table / log).write_text("{}")
    (table / "data").mkdir()
    pq.write_table(CLICKS, table / "data" / "part.parquet")
    with pytest.raises(SourceSpecError, match=reported):
        open_table(str(table))
    for wider in (tmp_path / "lake", table / "data" / "*.parquet", table / "*" / "*.parquet"):
        with pytest.raises(SourceSpecError, match="to that folder"):
            find_files(str(wider))
    with pytest.raises(SourceSpecError, match="read it in a job"):
        find_files(str(table))


@pytest.mark.parametrize(
    ("log", "part", "reported"),
    [
        ("_delta_log/0.json", "day=1", "part of a Delta table.* the table's folder"),
        ("_delta_log/0.json", "day=1/hour=2", "part of a Delta table"),
        ("_delta_log/0.json", "exports", None),
        ("metadata/v1.metadata.json", "data/day=1", "part of an Iceberg table"),
        ("metadata/v1.metadata.json", "data/0110/1001", "part of an Iceberg table"),
        ("metadata/v1.metadata.json", "exports", None),
        (".hoodie/hoodie.properties", "2026/01/02", "is a Hudi table"),
        ("schema/schema-0", "bucket-0", "is a Paimon table"),
    ],
)
def test_folder_or_pattern_among_a_tables_files_is_rejected(tmp_path, log, part, reported) -> None:
    (tmp_path / log).parent.mkdir()
    (tmp_path / log).write_text("{}")
    (tmp_path / part).mkdir(parents=True)
    pq.write_table(CLICKS, tmp_path / part / "part.parquet")
    assert open_table(str(tmp_path / part / "part.parquet")) is None
    for path in (tmp_path / part, tmp_path / part / "*.parquet"):
        if reported is None:
            assert open_table(str(path)) is None
        else:
            with pytest.raises(SourceSpecError, match=reported):
                open_table(str(path))


def test_table_cannot_be_followed(tmp_path: Path) -> None:
    delta = pytest.importorskip("deltalake", reason="deltalake is not installed")
    delta.write_deltalake(str(tmp_path), CLICKS)
    source = {"format": "parquet", "path": str(tmp_path), "follow": True}
    job = parse_job(job_text(source=source, label={"column": "at"}), file="job.yaml")
    with pytest.raises(
        JobFileError, match=r"source\.follow: a Delta or Iceberg table is read as it is"
    ):
        resolve_plan(job)


def test_columns_are_mapped_inside_structs_lists_and_maps(tmp_path: Path) -> None:
    catalog = iceberg_table(tmp_path).catalog
    from pyiceberg.types import StringType

    inner = pa.struct([("a", pa.int32()), ("b", pa.string())])
    schema = pa.schema(
        {"one": inner, "many": pa.list_(inner), "keyed": pa.map_(pa.string(), inner)}
    )
    value = {"a": 1, "b": "dropped"}
    full = {"one": value, "many": [value, None], "keyed": {"k": value}}
    table = catalog.create_table("d.nested", schema=schema)
    table.append(pa.Table.from_pylist([full, full, {"many": []}], schema))
    for parent in (("one",), ("many", "element"), ("keyed", "value")):
        with table.update_schema() as change:
            change.delete_column((*parent, "b"))
        with table.update_schema() as change:
            change.rename_column((*parent, "a"), "b")
        with table.update_schema() as change:
            change.add_column((*parent, "a"), StringType())
    source = source_of(
        tmp_path / "d" / "nested", "one.b", "one.a", "many.b", "keyed.k.b", "keyed.k.a"
    )
    assert [list(row.values()) for row in rows(source, begin=1)] == [
        [1, None, [1, None], 1, None],
        [None, None, [], None, None],
    ]


def test_imported_files_are_read_by_the_name_mapping_or_rejected(tmp_path: Path) -> None:
    table = iceberg_table(tmp_path)
    pq.write_table(CLICKS, tmp_path / "imported.parquet")
    table.add_files([(tmp_path / "imported.parquet").as_uri()])
    with table.update_schema() as change:
        change.rename_column("user", "visitor")
    file = Path(table.metadata_location.removeprefix("file://"))
    metadata = json.loads(file.read_text())
    tier = {"id": 9, "name": "tier", "type": "string", "required": False, "initial-default": "free"}
    metadata["schemas"][-1]["fields"].append(tier)
    file.write_text(json.dumps(metadata))
    assert rows(source_of(file, "visitor", "tier"))[0] == {"visitor": "a", "tier": "free"}
    del metadata["properties"]["schema.name-mapping.default"]
    file.write_text(json.dumps(metadata))
    assert column(source_of(file, "at"), "at") == [1, 2, 3]
    with pytest.raises(SourceError, match="no field IDs, and column visitor was renamed"):
        rows(source_of(file, "visitor"))


def test_a_shallow_clone_is_read_with_its_deletion_vectors(tmp_path: Path) -> None:
    pytest.importorskip("deltalake", reason="deltalake is not installed")
    original, clone = tmp_path / "the original", tmp_path / "clone"
    write_delta_by_hand(original, deleted=[1, 3])
    clone.mkdir()
    [log] = Path(shutil.move(original / "_delta_log", clone)).iterdir()
    log.write_text(log.read_text().replace('"part%20', f'"{original.as_uri()}/part%20'))
    assert column(source_of(clone, "at"), "at") == [1, 3]


def test_delta_columns_are_mapped_by_id(tmp_path: Path) -> None:
    pytest.importorskip("deltalake", reason="deltalake is not installed")
    write_delta_by_hand(tmp_path, deleted=[1])
    [log] = (tmp_path / "_delta_log").iterdir()
    log.write_text(log.read_text().replace('.mode": "name"', '.mode": "id"'))
    field = pa.field("user", pa.int64(), metadata={"PARQUET:field_id": "1"})
    pq.write_table(pa.table([[5, 6, 7, 8]], schema=pa.schema([field])), tmp_path / "part 1.parquet")
    assert rows(source_of(tmp_path, "at", "user")) == [{"at": at, "user": None} for at in (5, 7, 8)]


def read_by_job(path: object, **keys: Any) -> list[Any]:
    source = {"format": "parquet", "path": str(path), **keys}
    features = [{"name": "user", "kind": "categorical"}]
    text = job_text(source=source, label={"column": "at"}, features=features, event_time=None)
    return sorted(row["at"] for row in rows(resolve_plan(parse_job(text, file="job.yaml")).source))


def test_the_catalog_or_a_named_file_decides_which_version_is_current(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("pyiceberg", reason="pyiceberg is not installed")
    from pyiceberg.catalog import load_catalog

    settings = {"type": "sql", "uri": f"sqlite:///{tmp_path}/db", "warehouse": tmp_path.as_uri()}
    with load_catalog("shop", **settings) as catalog:
        catalog.create_namespace("d")
        table = catalog.create_table("d.clicks", schema=CLICKS.schema)
        table.append(CLICKS[:1])
        committed, database = table.metadata_location, (tmp_path / "db").read_bytes()

        def fail_to_commit(rows: pa.Table) -> None:
            catalog.load_table("d.clicks").append(rows)
            catalog.close()
            (tmp_path / "db").write_bytes(database)

        fail_to_commit(CLICKS[1:2])
        assert read_by_job("d.clicks", catalog={"name": "shop", **settings}) == [1]
        assert read_by_job(committed) == [1]
        assert not caplog.text
        read_by_job(tmp_path / "d" / "clicks")
        assert "Only the table's catalog knows which version is committed" in caplog.text
        fail_to_commit(CLICKS[2:])
    for folder in ("clicks", "clicks/data"):
        with pytest.raises(JobFileError, match=r"either 00002-.* or 00002-.* Set source\.catalog"):
            read_by_job(tmp_path / "d" / folder)
    (tmp_path / "d/clicks/metadata/version-hint.text").write_text(Path(committed).name)
    assert read_by_job(tmp_path / "d" / "clicks") == [1]
    with pytest.raises(JobFileError, match="catalog shop has no such table"):
        read_by_job("d.views", catalog={"name": "shop", **settings})


def test_file_system_table_uses_its_highest_version_without_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    table = iceberg_table(tmp_path)
    table.append(CLICKS[:1])
    table.append(CLICKS[1:])
    log = tmp_path / "d" / "clicks" / "metadata"
    for number, file in enumerate(sorted(log.glob("*.metadata.json")), 8):
        (log / f"v{number}.gz.metadata.json").write_bytes(gzip.compress(file.read_bytes()))
        file.unlink()
    (log / "version-hint.text").write_text("9")
    assert read_by_job(log.parent) == [1, 2, 3]
    assert not caplog.text
    shutil.rmtree(log)
    with pytest.raises(JobFileError, match="data files of an Iceberg table, but not the metadata"):
        read_by_job(log.parent)


def test_a_dropped_table_in_the_same_folder_is_not_read(tmp_path: Path) -> None:
    table = iceberg_table(tmp_path)
    table.append(CLICKS[:1])
    table.append(CLICKS[:1])
    table.catalog.drop_table("d.clicks")
    table.catalog.create_table("d.clicks", schema=CLICKS.schema).append(CLICKS[1:])
    assert read_by_job(tmp_path / "d" / "clicks") == [2, 3]


def test_files_with_string_views_can_be_sorted(tmp_path: Path) -> None:
    """delta-rs uses this type in the files that it rewrites."""
    view = pa.string_view()
    kinds: Any = {"user": view, "tags": pa.list_(view), "keyed": pa.map_(view, view)}
    written = [{"user": user, "tags": [user], "keyed": [("k", user)]} for user in "ba"]
    pq.write_table(pa.Table.from_pylist(written, pa.schema(kinds)), tmp_path / "part.parquet")
    reader = OrderedReader(ParquetReader(select=list(kinds)), "user")
    assert rows(FileSource(find_files(str(tmp_path)), reader)) == written[::-1]


@pytest.mark.parametrize("is_vended", [False, True])
def test_data_files_are_read_with_the_storage_settings_of_the_catalog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_vended: bool
) -> None:
    pytest.importorskip("pyiceberg", reason="pyiceberg is not installed")
    from pyiceberg.catalog import load_catalog
    from pyiceberg.io.fsspec import SCHEME_TO_FS

    class Lake(MemoryFileSystem):
        """A storage that only the catalog can open."""

        protocol, store, pseudo_dirs = "lake", {}, [""]

        @classmethod
        def _strip_protocol(cls, path):
            return super()._strip_protocol(path.removeprefix("lake:/"))

    used, clock = [], ManualClock(0)
    monkeypatch.setitem(SCHEME_TO_FS, "lake", lambda given: used.append(given) or Lake())
    monkeypatch.setattr(iceberg, "SystemClock", lambda: clock)
    settings = {"uri": f"sqlite:///{tmp_path}/db", "warehouse": "lake://a", "s3.region": "here"}
    with load_catalog("shop", **settings, **iceberg._FSSPEC) as catalog:
        catalog.create_namespace("d")
        catalog.create_table("d.clicks", schema=CLICKS.schema).append(CLICKS)
    load, loaded = iceberg._load_from_catalog, []

    def vend(*arguments):
        loaded.append(table := load(*arguments))
        if is_vended:
            table.io.properties["s3.session-token"] = len(loaded)
        return table

    monkeypatch.setattr(iceberg, "_load_from_catalog", vend)
    table = iceberg.open_in_catalog("d.clicks", {"name": "shop", **settings})
    clock = ManualClock(3_600_000_000)
    assert column(TableSource(table, ["at"]), "at") == [1, 2, 3]
    assert used[-1]["s3.region"] == "here"
    assert (len(loaded), used[-1].get("s3.session-token")) == ((2, 2) if is_vended else (1, None))
