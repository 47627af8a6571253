"""Compare a full table with the hashing trick at equal bytes, by a factorization machine's log loss.

`train.memory` is a share of the memory that the table takes without a limit. The log loss is progressive, and covers the
second half of each log.

The hashed table gets the peak bytes of the evicting table, which exceed the limit by the new rows of up to two batches.
Its rows hold only weights and optimizer state. Features that fit stay exact, without any cost for their vocabulary.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from experiments.finding import Effort, Finding, Table, change, each
from experiments.online_model import OnlineModel
from experiments.plots import panel_grid, plot_curve
from experiments.streams import STREAMS, feature_columns, job_of, load_streams, log_loss
from trilith.ps.table.memory import row_bytes

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F64

NAMES = ("KuaiRand", "MovieTweetings", "Globo")
PERCENTS = (3, 10, 30)
METHODS = ("Trilith", "Hashing", "`on_full: refuse`")
_RECORDS = 200_000
_TICKS = (3, 5, 10, 20, 30)
_BATCH_SIZE = 256
_WORD_BYTES = 4


class Result(NamedTuple):
    """The outcome of one training run.

    peak_bytes: The most memory that the table's rows took.
    hashed_rows: The number of rows that a hashed table has in the same memory.
    """

    log_loss: float
    peak_bytes: int
    hashed_rows: int


def hash_space(id_counts: Sequence[int], rows: int) -> int:
    """Return the most rows that each feature may take, if features with fewer IDs leave their spare rows to the others."""
    remaining = sorted(id_counts, reverse=True)
    while len(remaining) > 1 and remaining[-1] <= rows // len(remaining):
        rows -= remaining.pop()
    return rows // len(remaining)


def hashed(records: pa.RecordBatch, rows: int, seed: int) -> pa.RecordBatch:
    """Return the records with at most `rows` IDs in all features together. A random draw stands for the hash function."""
    rng = np.random.default_rng(seed)
    columns = {name: records[name].dictionary_encode() for name in feature_columns(records)}
    space = hash_space([len(column.dictionary) for column in columns.values()], rows)

    for name, column in columns.items():
        if len(column.dictionary) > space:
            buckets = pa.array(rng.integers(0, space, len(column.dictionary)))
            position = records.schema.names.index(name)
            records = records.set_column(position, name, buckets.take(column.indices))
    return records


def train(name: str, records: pa.RecordBatch, seed: int, **limit: Any) -> Result:
    """Train on a log in one pass. `limit` has keys of the job's `train` section."""
    job = job_of(records, {"kind": "fm"})
    if name == "Globo":
        # Each click and its negative are one slate. Otherwise the first label would give the second away.
        records = records.append_column("slate", pa.array(np.arange(len(records)) // 2))
        job["slates"] = {"column": "slate"}

    model = OnlineModel(**job, train={"seed": seed, "batch_size": _BATCH_SIZE, **limit})
    half = len(records) // 2
    loss = log_loss(model.follow(records)[half:], records[half:])

    spec = model.table.spec
    peak_bytes = model.table.rows.used_rows * row_bytes(spec)
    hashed_row_bytes = _WORD_BYTES * (spec.width + spec.state_width)
    return Result(loss, peak_bytes, peak_bytes // hashed_row_bytes)


def run(name: str, seed: int, part: int, most_records: int | None) -> F64:
    """Return the peak bytes and the log loss, relative to the unlimited table: float64[2, METHODS, PERCENTS]."""
    records = STREAMS[name](seed, part)[:most_records]
    unlimited = train(name, records, seed)

    ratios = np.empty((2, len(METHODS), len(PERCENTS)))
    for column, percent in enumerate(PERCENTS):
        memory = unlimited.peak_bytes * percent // 100
        evicting = train(name, records, seed, memory=memory)
        hashing = train(name, hashed(records, evicting.hashed_rows, seed), seed)
        hashing = hashing._replace(peak_bytes=evicting.peak_bytes)
        refusing = train(name, records, seed, memory=memory, on_full="refuse")

        for row, result in enumerate((evicting, hashing, refusing)):
            ratios[0, row, column] = result.peak_bytes / unlimited.peak_bytes
            ratios[1, row, column] = result.log_loss / unlimited.log_loss
    return ratios


def _table_rows(name: str, peaks: F64, losses: F64) -> list[tuple[Any, ...]]:
    """Return a row for each of PERCENTS. The arrays are ratios, float64[METHODS, PERCENTS, seeds]."""
    rows = []
    for column, percent in enumerate(PERCENTS):
        evicting, hashing, refusing = losses[:, column]
        memory = f"{percent}% ({peaks[0, column].mean():.0%})"
        rises = [change(loss, 1) for loss in (evicting, hashing, refusing)]
        rows.append((name if column == 0 else "", memory, *rises, change(evicting, hashing)))
    return rows


def _plot(axes: Any, peaks: F64, losses: F64) -> None:
    """Plot each method's rise in log loss against its peak memory. The arrays are those of _table_rows()."""
    for method, method_peaks, method_losses in zip(METHODS, peaks, losses, strict=True):
        rises = [change(loss, 1) for loss in method_losses]
        plot_curve(axes, list(100 * method_peaks.mean(axis=1)), rises, method.replace("`", ""))

    axes.axhline(0, color="gray", linewidth=0.8)
    axes.set_xscale("log")
    axes.set_xticks(_TICKS, [str(tick) for tick in _TICKS])
    axes.minorticks_off()


def find(effort: Effort) -> Finding:
    part = load_streams(NAMES, effort)
    most_records = effort.of(_RECORDS, _RECORDS, None)
    ratios = each(run, NAMES, effort.seeds, [part], [most_records])[:, :, 0, 0]
    ratios = np.moveaxis(ratios, 1, -1)  # [NAMES, 2, METHODS, PERCENTS, seeds]
    by_title = {**dict(zip(NAMES, ratios, strict=True)), "Mean": ratios.mean(axis=0)}

    figure, all_axes = panel_grid(
        list(by_title), "peak memory, % of the unlimited table", "rise in log loss, %"
    )
    rows = []
    for axes, (title, (peaks, losses)) in zip(all_axes, by_title.items(), strict=True):
        _plot(axes, peaks, losses)
        rows += _table_rows(title, peaks, losses)

    headings = ("Log", "Memory limit (peak)", *METHODS, "Trilith vs. hashing")
    return Finding([Table(headings, rows)], figure)
