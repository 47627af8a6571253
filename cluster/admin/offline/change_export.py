"""Export the changes of a model's embeddings as Parquet files.

rows-TABLE.parquet    the updated and removed IDs of each selected table
expiry.schedule       the rows that expire next, which saves the next export a scan of the tables
changes.json          describes the files, and has the version for the next export
"""

from __future__ import annotations

import json
from contextlib import ExitStack
from dataclasses import asdict
from typing import TYPE_CHECKING

import pyarrow.parquet as pq

from trilith.cluster.admin.offline.change_resume import (
    DESCRIPTION,
    read_schedules,
    read_version,
    write_schedules,
)
from trilith.cluster.admin.offline.parquet_export import (
    as_binary_file,
    check_is_empty,
    table_file_names,
)
from trilith.cluster.admin.offline.reports import ChangesReport
from trilith.cluster.admin.offline.row_batches import change_schema
from trilith.ps.store.location import Location

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.admin.offline.change_source import Changes, ChangeSource


def export_changes(
    source: ChangeSource,
    since: str | Location | None,
    checkpoint: str | None,
    destination: Location,
    *,
    on_progress: Callable[[str], None],
) -> ChangesReport:
    """Write changes to an empty folder. changes.json is written last, so a folder without it is incomplete.

    since: A version, or the folder of an earlier export.
    Raises SpecError if the folder is not empty, or the errors of ChangeSource.read().
    """
    check_is_empty(destination)
    if isinstance(since, Location):
        version: str | None = read_version(since)
        source.schedules = read_schedules(since)
    else:
        version = since

    report = _write_rows(source.read(version, checkpoint), destination, on_progress)
    write_schedules(destination, source.schedules)
    destination.write(DESCRIPTION, [json.dumps(asdict(report), indent=2).encode()])
    return report


def _write_rows(
    changes: Changes, destination: Location, on_progress: Callable[[str], None]
) -> ChangesReport:
    described = changes.manifest.description
    files = table_file_names(changes.manifest)
    updated = 0
    removed = 0

    with ExitStack() as stack:
        writers = {}
        for table in changes.tables:
            sink = as_binary_file(stack.enter_context(destination.writer(files[table])))
            schema = change_schema(described.tables[table].width)
            writers[table] = stack.enter_context(pq.ParquetWriter(sink, schema))

        for table, batch in changes.by_table():
            writers[table].write_batch(batch)
            if batch["removed"][0].as_py():
                removed += batch.num_rows
            else:
                updated += batch.num_rows
            on_progress(f"writing, {updated + removed:,} rows")

    return ChangesReport(
        destination=destination.url,
        epoch=changes.model_version,
        version=changes.version,
        is_full=changes.is_full,
        reason=changes.reason,
        updated=updated,
        removed=removed,
        files={table: files[table] for table in changes.tables},
    )
