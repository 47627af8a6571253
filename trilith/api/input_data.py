"""Open the table or path that a user passed as data."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.api.model_keys import job_from_keys, with_in_memory_source
from trilith.api.table_data import TableData, stream_offset_count
from trilith.ingest.sources.passes import passes_done
from trilith.job.recipe.definition import model_definition

if TYPE_CHECKING:
    from trilith.api.file_data import FileData
    from trilith.api.model_keys import Keys
    from trilith.job.plan import Plan
    from trilith.job.schema.job_file import LoadedJob


def as_input_data(data: Any, keys: Keys, folder: Path) -> TableData | FileData:
    """Wrap what a user passed as data. `keys` are the job's keys, and `folder` is where its modules are."""
    if isinstance(data, str | os.PathLike):
        from trilith.api.file_data import FileData

        return FileData(os.fspath(data), keys, folder)
    return TableData(data, keys, folder)


def plan_for_data(data: Any, keys: Keys, folder: Path) -> Plan:
    """Return the plan of a job whose source is replaced by a table or a path."""
    own = keys.get("source") or {}
    if own:
        # The job's own format may imply the label and the time.
        implied = model_definition(job_from_keys(keys, folder, "job"))
        keys = {key: implied[key] for key in ("event_time", "label") if key in implied} | keys
    kept = ("lateness", "unique", "order_by")
    is_same = (
        isinstance(data, str | os.PathLike)
        and Path(data).suffix == Path(own.get("path", "")).suffix
    )
    keys = {**keys, "source": {key: value for key, value in own.items() if is_same or key in kept}}
    opened, job = (
        as_input_data(data, keys, folder),
        job_from_keys(with_in_memory_source(keys), folder, "job"),
    )
    plan = opened.plan(job)
    if not isinstance(opened, TableData):
        return plan
    return with_another_pass(replace(plan, source=opened.source(job, plan)), job, opened.frame.rows)


def with_another_pass(plan: Plan, job: LoadedJob, rows: int) -> Plan:
    """Return the plan with more passes if its store has trained on its only partition, which has `rows` records."""
    from trilith.ps.store.catalog import CheckpointCatalog
    from trilith.ps.store.opening import open_location
    from trilith.ps.store.retired import load_retired_offsets

    location = None if plan.store is None else open_location(plan.store.url)
    stored = (
        None if location is None else CheckpointCatalog(location).take_inventory().newest_manifest
    )
    positions = load_retired_offsets(location, stored.positions) if location and stored else {}
    [name] = plan.source.partitions()
    passes = job.settings.train.passes + passes_done(
        positions, name, stream_offset_count(job, rows)
    )
    return replace(plan, train=replace(plan.train, passes=passes))
