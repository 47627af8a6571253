"""Each row of a Delta or Iceberg table is trained on once, however its files are rewritten between runs."""

from __future__ import annotations

import json
import random
from collections import Counter
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from tests.cluster.fleet.local.operated import result
from tests.e2e.jobs import write_job
from tests.ingest.sources.iceberg_catalog import memory_catalog
from tests.job.passes import iter_passes
from tests.more import extra_cases
from tests.seeds import seed_of
from tests.worker.streams import assert_chunk_consistent
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.sources.ordering.ordered import OrderedReader
from trilith.ingest.sources.tables.opening import open_table
from trilith.ingest.sources.tables.row_values import multiset_match_mask
from trilith.ingest.sources.tables.source import TableSource
from trilith.ingest.stream.row_hashes import row_hashes
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.worker.stream.reader import StreamRequest

deltalake = pytest.importorskip("deltalake", reason="deltalake is not installed")
pytest.importorskip("pyiceberg", reason="pyiceberg is not installed")

BEGIN_S = 1_780_000_000


def clicks(ids: Any) -> pa.Table:
    return pa.table(
        {
            "id": list(ids),
            "at": [BEGIN_S + n for n in ids],
            "shop": [f"shop {n % 2}" for n in ids],
            "click": [int(n % 3 == 0) for n in ids],
            "note": ["" for _ in ids],
        }
    )


class Delta:
    def __init__(self, folder: Path, *, partitioned: bool = False) -> None:
        self.path = folder / "clicks"
        self.table = deltalake.DeltaTable.create(
            self.path,
            clicks([0]).schema,
            partition_by=["shop"] if partitioned else None,
        )

    def append(self, ids: Any) -> None:
        deltalake.write_deltalake(self.table, clicks(ids), mode="append")

    def delete(self, number: int) -> None:
        self.table.delete(f"id = {number}")

    def compact(self) -> None:
        self.table.optimize.z_order(["click", "id"])

    def merge(self, ids: Any) -> None:
        merger = self.table.merge(clicks(ids), "s.id = t.id", source_alias="s", target_alias="t")
        merger.when_matched_update_all().when_not_matched_insert_all().execute()

    def vacuum(self) -> None:
        self.table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)

    def expire(self) -> None:
        self.table.create_checkpoint()
        for log in (self.path / "_delta_log").glob("*.json"):
            if int(log.stem) < self.table.version():
                log.unlink()
        self.table = deltalake.DeltaTable(self.path)


class Iceberg:
    def __init__(self, folder: Path, *, partitioned: bool = False) -> None:

        catalog = memory_catalog(folder)
        catalog.create_namespace("d")
        self.table = catalog.create_table("d.clicks", schema=clicks([0]).schema)
        if partitioned:
            with self.table.update_spec() as spec:
                spec.add_identity("shop")

    @property
    def path(self) -> str:
        return str(self.table.metadata_location)

    def append(self, ids: Any) -> None:
        self.table.append(clicks(ids))

    def delete(self, number: int) -> None:
        self.table.delete(f"id == {number}")

    def compact(self) -> None:
        self.table.overwrite(self.table.scan().to_arrow().sort_by("click"))

    def merge(self, ids: Any) -> None:
        self.table.overwrite(clicks(ids), f"id in ({', '.join(map(str, ids))})")

    def vacuum(self) -> None:
        live = {task.file.file_path for task in self.table.scan().plan_files()}
        for file in Path(self.table.location().removeprefix("file://")).rglob("*.parquet"):
            if f"file://{file}" not in live:
                file.unlink()

    def expire(self) -> None:
        old = self.table.snapshots()[:-1]
        self.table.maintenance.expire_snapshots().by_ids(
            [snapshot.snapshot_id for snapshot in old]
        ).commit()
        for snapshot in old:
            Path(snapshot.manifest_list.removeprefix("file://")).unlink()


class Runs:
    """Runs of a job with a store. As on a cluster, the coordinator and each worker open the table on their own."""

    def __init__(self, lake: Any, *, timed: bool = True, order_by: str | None = None) -> None:
        self._lake, self._timed, self._order_by = lake, timed, order_by
        self.positions: dict[str, int] = {}
        self.trained: Counter[int] = Counter()
        self.notes: list[str] = []

    def open(self) -> TableSource:
        table = open_table(str(self._lake.path))
        assert table is not None
        return TableSource(
            table,
            ["id", "at", "click"],
            ordered=lambda reader: (
                OrderedReader(reader, self._order_by) if self._order_by else reader
            ),
            event_time=EventTimeSpec(column="at", format="s") if self._timed else None,
            reopen=lambda: open_table(str(self._lake.path)),
        )

    def run(self, most: int = 1_000) -> list[int]:
        """Train on up to `most` records of each partition, and return their IDs."""
        coordinator, workers = self.open(), [self.open(), self.open()]
        coordinator.resume(self.positions, (BEGIN_S + max(self.trained, default=0)) * 1_000_000)
        self.notes = coordinator.match_partitions(self.positions)
        found = []
        for number, name in enumerate(coordinator.partitions()):
            worker, begin = workers[number % 2], self.positions.get(name, 0)
            worker.resume(self.positions, None)
            for chunk in worker.read(name, begin):
                assert_chunk_consistent(chunk)
                self.positions[name] = min(chunk.span.end, begin + most)
                found += chunk.columns["id"].to_pylist()[: (chunk.offsets < begin + most).sum()]
        self.trained.update(found)
        return sorted(found)


@pytest.mark.filterwarnings("ignore:Delete operation did not match")
@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        (Delta, 1),
        (Iceberg, 2),
        *extra_cases((kind, seed) for kind in (Delta, Iceberg) for seed in range(3, 23)),
    ],
)
def test_every_row_is_trained_on_once(tmp_path: Path, kind: Any, seed: int) -> None:
    draw = random.Random(seed_of(seed))  # noqa: S311
    lake = kind(tmp_path, partitioned=seed % 2)
    runs = Runs(lake, order_by=draw.choice([None, "click"]))
    unused, live, deleted = draw.sample(range(200), 200), set[int](), set[int]()
    for _ in range(3):
        for step in ["append", *draw.sample(["append", "delete", "compact", "merge"], 3)]:
            new = [unused.pop() for _ in range(6)] if step in ("append", "merge") else []
            if step == "append":
                lake.append(new)
            elif step == "merge":
                lake.merge([*new, draw.choice(sorted(live))])
            elif step == "delete":
                lake.delete(gone := draw.choice(sorted(live)))
                live.remove(gone)
                deleted.add(gone)
            else:
                lake.compact()
            live.update(new)
        assert deleted.isdisjoint(runs.run(most=draw.choice([2, 5, 1_000])))
    assert deleted.isdisjoint(runs.run())
    assert live <= runs.trained.keys()
    assert {*runs.trained.values()} == {1}
    assert runs.notes == []


def trained_and_compacted(lake: Any, new: Any, *, timed: bool, most: int = 1_000) -> Runs:
    runs = Runs(lake, timed=timed)
    lake.append(range(10, 30, 2))
    runs.run(most)
    lake.append(new)
    lake.compact()
    return runs


@pytest.mark.parametrize(
    ("kind", "steps", "timed"),
    [
        (Delta, ["vacuum"], False),
        (Delta, ["expire"], False),
        (Delta, ["expire", "vacuum"], True),
        (Iceberg, ["expire"], False),
        (Iceberg, ["expire", "vacuum"], True),
        *extra_cases([(Delta, ["vacuum"], True), (Iceberg, ["vacuum"], True)]),
    ],
)
def test_new_rows_are_found_after_maintenance(
    tmp_path: Path, kind: Any, steps: list[str], timed: bool
) -> None:
    lake = kind(tmp_path)
    runs = trained_and_compacted(lake, range(30, 35), timed=timed)
    lake.append([35])
    for step in steps:
        getattr(lake, step)()
    first = runs.run(most=12)
    assert not timed or not any("again" in note for note in runs.notes)
    assert sorted([*first, *runs.run()]) == list(range(30, 36))


def test_late_rows_indistinguishable_from_old_ones_are_not_lost(tmp_path: Path) -> None:
    lake = Delta(tmp_path)
    runs = trained_and_compacted(lake, [26, 32], timed=True)
    lake.vacuum()
    # By the statistics, only the old rows 26 and 28 could belong to the new file.
    assert runs.run() == [26, 26, 28, 32]
    assert "are trained on again" in runs.notes[0]
    assert (runs.run(), runs.notes) == ([], [])


@pytest.mark.parametrize("timed", [True, False])
def test_the_rest_of_a_vacuumed_file_is_not_lost(tmp_path: Path, timed: bool) -> None:
    lake = Delta(tmp_path)
    runs = trained_and_compacted(lake, [30], timed=timed, most=4)
    lake.vacuum()
    assert runs.run() == list(range(18 if timed else 10, 31, 2))
    assert ("Skipping 4 rows" if timed else "are trained on again") in runs.notes[0]


def test_duplicate_row_appended_before_compaction_is_trained_on(tmp_path: Path) -> None:
    assert trained_and_compacted(Delta(tmp_path), [10, 10], timed=True).run() == [10, 10]


def test_an_update_counts_only_if_it_changes_a_column_that_the_job_reads(tmp_path: Path) -> None:
    lake = Delta(tmp_path)
    runs = trained_and_compacted(lake, [30], timed=True)
    lake.table.update({"note": "'checked'"})
    lake.table.update({"click": "1"}, predicate="id = 14")
    assert runs.run() == [14, 30]
    lake.table.restore(lake.table.version() - 1)
    assert runs.run() == [14]


def test_an_iceberg_replace_snapshot_needs_no_old_files(tmp_path: Path) -> None:
    lake = Iceberg(tmp_path)
    runs = Runs(lake, timed=False)
    lake.append(range(5))
    runs.run()
    lake.delete(2)
    lake.vacuum()
    # The library cannot write such a snapshot itself.
    file = Path(lake.path.removeprefix("file://"))
    metadata = json.loads(file.read_text())
    metadata["snapshots"][-1]["summary"]["operation"] = "replace"
    file.write_text(json.dumps(metadata))
    assert (runs.run(), runs.notes) == ([], [])


def test_worker_reads_a_partition_from_a_different_table_version(tmp_path: Path) -> None:
    lake = Delta(tmp_path)
    runs = Runs(lake)
    empty = runs.open()
    lake.append(range(3))
    [name] = runs.open().partitions()
    lake.append([3])
    lake.compact()
    for worker in (empty, runs.open()):
        assert [chunk.columns["id"].to_pylist() for chunk in worker.read(name, 1)] == [[1, 2]]


def test_row_hashes_depend_on_values_and_not_on_physical_types() -> None:
    time = datetime(2026, 3, 2, tzinfo=UTC)
    cases: Any = [
        ([0, 1, None], pa.int32(), pa.int64()),
        ([0.0, 0.5, None], pa.float32(), pa.float64()),
        ([True, False, None], pa.bool_(), pa.bool_()),
        (["", "a", None], pa.string_view(), pa.dictionary(pa.int32(), pa.string())),
        ([time, None], pa.timestamp("ns"), pa.timestamp("us", "UTC")),
        ([time.date(), None], pa.date32(), pa.date32()),
        ([Decimal("1.5"), Decimal(15), None], pa.decimal128(4, 1), pa.decimal128(20, 1)),
        ([[1, 2], [2, 1], [None], [], None], pa.list_(pa.int32()), pa.large_list(pa.int64())),
        (
            [{"a": 1}, {"b": 1}, {}, None],
            *(pa.map_(pa.string(), kind) for kind in (pa.int8(), pa.int64())),
        ),
        (
            [{"a": 1}, {}, None],
            pa.struct({"a": pa.int32()}),
            pa.struct({"b": pa.string(), "a": pa.int64()}),
        ),
    ]
    for values, first, other in cases:
        hashes = row_hashes(pa.record_batch({"x": pa.array(values, first)}))
        shifted = row_hashes(pa.record_batch({"x": pa.array(values * 2, other)})[len(values) :])
        assert hashes.tolist() == shifted.tolist(), first
        assert len({*hashes}) == len(values), first
    found = multiset_match_mask(
        np.array([7, 3, 7, 7, 5], np.uint64), np.array([7, 5, 7, 9], np.uint64)
    )
    assert found.tolist() == [True, False, True, False, True]


def job_of(tmp_path: Path, lake: Delta, **keys: Any) -> Path:
    return write_job(
        tmp_path,
        source={"format": "parquet", "path": str(lake.path)},
        event_time={"column": "at"},
        label={"column": "click"},
        features=[{"name": "shop", "kind": "categorical"}],
        store={"url": "store"},
        **keys,
    )


def test_worker_skips_already_trained_rows_using_positions_from_the_shards(tmp_path: Path) -> None:
    """On a cluster, a worker has its own source, which the coordinator never calls."""
    lake = Delta(tmp_path)
    runs = trained_and_compacted(lake, [30, 31], timed=True)
    plan = resolve_plan(load_job(job_of(tmp_path, lake)))
    [(_, batches)] = iter_passes(plan, StreamRequest(plan.source.partitions(), [runs.positions]))
    times = [at for batch in batches for at in batch.columns["at"].to_pylist()]
    assert sorted(times) == [BEGIN_S + 30, BEGIN_S + 31]


@pytest.mark.system
@pytest.mark.parametrize(
    ("keys", "each"),
    [
        ({}, 1),
        *extra_cases([({"train": {"passes": 2}}, 2), ({"train": {"workers": 2, "shards": 2}}, 1)]),
    ],
)
def test_a_job_trains_only_on_the_new_rows(tmp_path: Path, keys: Any, each: int) -> None:
    lake = Delta(tmp_path, partitioned=True)
    job = job_of(tmp_path, lake, **keys)

    def examples() -> int:
        with LocalRun(resolve_plan(load_job(job)), clock=ManualClock(), serve=False) as run:
            return int(result(run, run.run())["examples"])

    lake.append(range(100))
    assert examples() == 100 * each
    lake.append([100, 102])
    lake.compact()
    lake.delete(7)
    assert examples() == 102 * each
