"""Export a checkpoint as Parquet files with a JSON description.

    model.json            describes the files, the features and the weights
    rows-TABLE.parquet    one row per ID: fid, slot, feature, id, name, last_seen, weights
    statistics.parquet    windowed counts per ID, if the job has statistics
    dense.parquet         the dense variables: name, shape, values

Expired rows, the rows of deleted IDs and optimizer state are not exported.
"""

from __future__ import annotations

import io
import json
import re
from contextlib import ExitStack
from dataclasses import asdict
from typing import IO, TYPE_CHECKING, Any, cast

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from trilith.base.errors import SpecError
from trilith.base.units import format_duration
from trilith.cluster.admin.offline.row_batches import id_columns, row_schema, rows_to_batch
from trilith.ps.state.counters import decode_counters, outcome_names
from trilith.ps.state.label_counts import PAIRS
from trilith.ps.state.names import filter_name_tables, read_checkpoint_names
from trilith.ps.store.formats.rows import select_rows
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader, split_bucket_ranges
from trilith.ps.store.reading.deleted_rows import NO_KEYS, stored_deleted_fids
from trilith.ps.store.reading.inspection import (
    counter_tables,
    embedding_tables,
    inspectable_state_tables,
    unexpired_mask,
)
from trilith.ps.store.removals.stored import read_removals

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import I64, Bool
    from trilith.ps.block.block import TableDelta
    from trilith.ps.state.counters import WindowedCounters
    from trilith.ps.store.location import FileWriter, Location
    from trilith.ps.store.manifest import Manifest

DESCRIPTION = "model.json"
_FORMAT_VERSION = 1
_DENSE = "dense.parquet"
_STATISTICS = "statistics.parquet"
_MEMORY_BYTES = 256 << 20
_UNSAFE_IN_FILE_NAME = re.compile(r"[^A-Za-z0-9_-]+")
_ABOUT = (
    "One checkpoint of a Trilith model. To look up a feature value, find the row with the feature's slot and "
    "the value's id. The id is the value itself for non-negative integers below 2^48, and otherwise the low 48 "
    "bits of xxh3_64 of its UTF-8 text. An id without a row uses zeros or the table's initializer. If rows have "
    "a linear weight (logistic, fm, deepfm), it precedes the embedding. The dense variable 'linear' holds the "
    "bias and the weights of numeric features. The logit starts at the job's initial_bias if set, and otherwise "
    "at the log-odds of the observed rate, the second value of 'base_rate'. Numeric features with 'quantiles' "
    "enter the model as normal scores, or as z-scores by the mean and deviation of the quantiles if their "
    "scale is 'standardized'. 'labels.weights' only serves training. Another variable 'labels.…' instead of 'base_rate' means that the labels are "
    "numeric or that there are several: see docs/guides/labels.md. The table '@pairs' holds pair counts "
    "under hashed keys; features.py of an ONNX export shows how to read them. Before you compute crosses "
    "or pairs, replace each fid that 'deleted' lists with one that the model has not seen."
)


def as_binary_file(out: FileWriter) -> IO[Any]:
    """Return a store's file writer as the file object that pyarrow needs."""
    return cast("IO[Any]", _Sink(out))


class _Sink(io.RawIOBase):
    """A file object that writes to a store's file writer. Closing it leaves the writer open."""

    def __init__(self, out: FileWriter) -> None:
        self._out = out

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._out.write(data)
        return len(data)


def export_parquet(
    source: Location,
    manifest: Manifest,
    destination: Location,
    *,
    on_progress: Callable[[int, int], None],
    memory_bytes: int = _MEMORY_BYTES,
    beside: Mapping[str, bytes] | None = None,
) -> tuple[int, int]:
    """Write a checkpoint to an empty folder, and return the number of files and bytes.

    `beside` maps the names of extra files to their contents. model.json is written last, so a folder without
    it is incomplete. Raises SpecError if the folder is not empty, or StoreError.
    """
    check_is_empty(destination)

    deleted_fids = stored_deleted_fids(
        manifest.description.features, read_removals(source).deletions.ids
    )
    omitted = NO_KEYS
    if len(deleted_fids):
        # Imported lazily, because loading its kernels is too slow for other exports.
        from trilith.cluster.admin.offline.deleted_keys import keys_to_omit

        omitted = keys_to_omit(source, manifest, on_progress=lambda: None)

    reader = CheckpointReader(source, manifest, omitted)
    files = table_file_names(manifest)
    tables_to_read = [*files, *inspectable_state_tables(manifest)]
    row_counts = dict.fromkeys(files, 0)

    with ExitStack() as stack:
        writers = {}
        for table, file in files.items():
            sink = as_binary_file(stack.enter_context(destination.writer(file)))
            schema = row_schema(manifest.description.tables[table].width)
            writers[table] = stack.enter_context(pq.ParquetWriter(sink, schema))
        statistics_file = _StatisticsFile(manifest, destination, stack)

        # Read one range of buckets at a time, to bound the memory. A range's stored size is about a third of
        # `memory_bytes`, which leaves room for the copies that filtering and converting its rows make.
        bucket_ranges = list(split_bucket_ranges(3 * reader.size_bytes(), memory_bytes))
        for done, buckets in enumerate(bucket_ranges, start=1):
            tables = reader.read_rows(*buckets, tables_to_read)

            # Take out the tables of names and of statistics. Each remaining table has its own file.
            names = {name: tables.pop(name) for name in filter_name_tables(tables)}
            for table, rule in counter_tables(manifest).items():
                rows = tables.pop(table, None)
                if rows is not None:
                    alive = unexpired_mask(reader, manifest, table, rows)
                    statistics_file.write(rule, rows, alive, names)
            for table, rows in tables.items():
                alive = unexpired_mask(reader, manifest, table, rows)
                row_counts[table] += int(alive.sum())
                if alive.any():
                    kept = select_rows(rows, alive, removed=np.arange(0))
                    kept_names = read_checkpoint_names(kept.fids, names)
                    writers[table].write_batch(rows_to_batch(manifest, table, kept, kept_names))
            on_progress(done, len(bucket_ranges))

    _write_dense(reader, destination)
    for name, content in (beside or {}).items():
        destination.write(name, [content])
    description = _export_metadata(manifest, files, row_counts) | {"deleted": deleted_fids.tolist()}
    destination.write(DESCRIPTION, [json.dumps(description, indent=2).encode()])
    written = destination.list()
    return len(written), sum(info.size for info in written)


def check_is_empty(destination: Location) -> None:
    """Raise SpecError if the folder of an export has any file."""
    existing = destination.list()
    if existing:
        raise SpecError(
            f"{destination.url} is not empty: it has {existing[0].name}; give a new folder"
        )


class _StatisticsFile:
    """A writer of statistics to statistics.parquet: one row per ID, one column per outcome and window."""

    def __init__(self, manifest: Manifest, destination: Location, stack: ExitStack) -> None:
        self._manifest = manifest
        self._destination = destination
        self._stack = stack
        self._writer: pq.ParquetWriter | None = None

    def write(
        self, rule: WindowedCounters, rows: TableDelta, alive: Bool, names: Mapping[str, TableDelta]
    ) -> None:
        """Append the rows of one statistics table that are `alive`. The first call creates the file."""
        described = self._manifest.description
        now_s = self._manifest.event_ts_us // 1_000_000
        fids = rows.fids[alive]
        outcomes = outcome_names(rule, described.labels, described.features)
        counters = decode_counters(rule, rows.weights[alive], outcomes, now_s)
        ids = id_columns(self._manifest, None, fids, read_checkpoint_names(fids, names))
        last_s_by_outcome = dict(zip(counters.outcomes, counters.last_s.T, strict=True))

        columns: dict[str, Any] = {
            **ids,
            "feature": ids["feature"].dictionary_decode(),
            "first_seen": _timestamp_array(counters.first_s),
            **{
                f"last_{name}": _timestamp_array(seconds)
                for name, seconds in last_s_by_outcome.items()
            },
        }
        for window, window_s in enumerate(counters.windows_s):
            for outcome, name in enumerate(counters.outcomes):
                column = f"{name}_{format_duration(window_s)}"
                columns[column] = pa.array(counters.counts[:, window, outcome])
            for number, name in enumerate(counters.numbers):
                column = f"mean_{name}_{format_duration(window_s)}"
                columns[column] = pa.array(counters.means[:, window, number])

        batch = pa.RecordBatch.from_pydict(columns)
        if self._writer is None:
            sink = as_binary_file(self._stack.enter_context(self._destination.writer(_STATISTICS)))
            self._writer = self._stack.enter_context(pq.ParquetWriter(sink, batch.schema))
        self._writer.write_batch(batch)


def _timestamp_array(seconds: I64) -> Any:
    """Convert Unix seconds to timestamps, with null for negative values."""
    return pa.array(seconds, pa.timestamp("s", "UTC"), mask=seconds < 0)


def table_file_names(manifest: Manifest) -> dict[str, str]:
    """Return a file name for each table, adding a number if two names would collide."""
    files: dict[str, str] = {}
    pairs = [PAIRS] if PAIRS in manifest.description.tables else []
    for table in (*embedding_tables(manifest), *pairs):
        plain = _UNSAFE_IN_FILE_NAME.sub("-", table.removeprefix("@"))[:100] or "table"
        name = f"rows-{plain}.parquet"
        files[table] = name if name not in files.values() else f"rows-{plain}-{len(files)}.parquet"
    return files


def _write_dense(reader: CheckpointReader, destination: Location) -> None:
    variables = reader.dense()
    columns = {
        "name": pa.array(sorted(variables), pa.string()),
        "shape": pa.array(
            [variables[n].weights.shape for n in sorted(variables)], pa.list_(pa.int32())
        ),
        "values": pa.array(
            [variables[name].weights.reshape(-1) for name in sorted(variables)],
            pa.list_(pa.float32()),
        ),
    }
    with destination.writer(_DENSE) as out:
        pq.write_table(pa.table(columns), as_binary_file(out))


def _export_metadata(
    manifest: Manifest, files: dict[str, str], counts: dict[str, int]
) -> dict[str, Any]:
    described = manifest.description
    return {
        "about": _ABOUT,
        "format_version": _FORMAT_VERSION,
        "model": manifest.model,
        "epoch": manifest.at.epoch,
        "event_ts_us": manifest.event_ts_us,
        "created_us": manifest.created_us,
        "seed": described.seed,
        "features": [
            {**asdict(feature), "settings": dict(feature.settings)}
            for feature in described.features or ()
        ],
        "tables": {
            name: {
                "file": files[name],
                "rows": counts[name],
                "width": table.width,
                "initializer": table.initializer,
                "slots": {str(slot): settings for slot, settings in table.slots.items()},
            }
            for name, table in described.tables.items()
            if name in files
        },
        **({"statistics": {"file": _STATISTICS}} if counter_tables(manifest) else {}),
        "dense": {
            "file": _DENSE,
            "variables": {
                name: {"shape": variable.shape, "parts": variable.parts}
                for name, variable in described.dense.items()
            },
        },
    }
