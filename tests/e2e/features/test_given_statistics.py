"""Statistics that a record supplies are used unchanged, and only the missing ones are filled in."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.e2e.jobs import write_job
from trilith.job import load_job
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.worker.stream.reader import StreamRequest

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F32

COUNT, RATE = "item view count 1h", "item click rate 1h"
ROWS = [
    {"user_id": 1, "item_id": number, "at": 1_000_000 + number, "click": number % 2}
    for number in range(6)
]
GIVEN: list[Any] = [0.1, None, 0.0, 7.25, None, 1e-8]


def statistics_of(folder: Path, source: dict[str, Any], **changes: Any) -> dict[str, F32]:
    """What examples say of their statistics before anything is filled in, by name."""
    sections = {
        "statistics": {"of": ["item"], "windows": ["1h"]},
        "source": source,
        "event_time": {"column": "at", "unit": "s"},
        "label": {"column": "click"},
        **changes,
    }
    plan = resolve_plan(load_job(write_job(folder, **sections)))
    [(_, batches)] = open_stream(plan, StreamRequest(plan.source.partitions(), [{}]))
    statistics = plan.examples.features.statistics
    assert statistics is not None
    found = np.concatenate(
        [statistics.dense_input_slice(prepared.batch.dense) for prepared in batches]
    )
    return dict(zip(statistics.names, found.T, strict=True))


def write(folder: Path, kind: str, rows: list[dict[str, Any]], name: str = "a") -> None:
    file = folder / f"{name}.{kind}"
    if kind == "jsonl":
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    elif kind == "parquet":
        pq.write_table(pa.Table.from_pylist(rows), file)
    else:
        lines = [
            [*rows[0]],
            *([("" if value is None else value) for value in row.values()] for row in rows),
        ]
        file.write_text("".join(",".join(map(str, line)) + "\n" for line in lines))


@pytest.mark.parametrize("kind", ["csv", "jsonl", "parquet"])
def test_statistics_in_records_are_used_and_nulls_stay_unset(tmp_path: Path, kind: str) -> None:
    write(tmp_path, kind, ROWS)  # an older file, from before they said anything
    write(
        tmp_path, kind, [row | {COUNT: value} for row, value in zip(ROWS, GIVEN, strict=True)], "b"
    )
    found = statistics_of(tmp_path, {"format": kind, "path": f"*.{kind}"})
    want = np.array([value for value in GIVEN if value is not None], np.float32)
    assert np.array_equal(np.sort(found[COUNT])[: len(want)], np.sort(want))
    assert np.count_nonzero(np.isnan(found[COUNT])) == 2 * len(ROWS) - len(want)
    assert np.isnan(found[RATE]).all()


def test_list_statistics_apply_per_item_and_scalars_apply_to_all_items(tmp_path: Path) -> None:
    rate = "item label rate 1h"
    pages = [
        {
            "items": [1, 2, 3],
            "clicked": [2],
            "at": 1,
            "user_id": 1,
            COUNT: [0.5, None, 2],
            rate: -3,
        },
        {"items": [4], "clicked": [], "at": 2, "user_id": 1, COUNT: [], rate: None},
        {"items": [5, 6], "clicked": [], "at": 3, "user_id": 1, COUNT: [1, 2, 3], rate: None},
        {"items": [7, 8], "clicked": [], "at": 4, "user_id": 1, COUNT: [4, 5], rate: [1, 2]},
    ]
    write(tmp_path, "jsonl", pages)
    found = statistics_of(
        tmp_path,
        {"format": "jsonl", "path": "a.jsonl"},
        explode={"columns": {"item_id": "items"}, "positive_in": "clicked"},
        label=None,
        train={"max_unusable": None, "quarantine": None},
    )
    nan = np.nan
    assert np.array_equal(found[COUNT], [0.5, nan, 2, nan, 4, 5], equal_nan=True)
    assert np.array_equal(found[rate], [-3, -3, -3, nan, 1, 2], equal_nan=True)
