"""Open the table or path that a user passed as data."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.api.model_keys import job_from_keys, with_in_memory_source
from trilith.api.table_data import TableData, stream_offset_count
from trilith.ingest.sources.ordering.passes import passes_done
from trilith.job.recipe.definition import model_definition
from trilith.job.recipe.resolve import stored_recipe
from trilith.job.recipe.shuffle import shuffle_rule

if TYPE_CHECKING:
    from trilith.api.file_data import FileData
    from trilith.api.model_keys import Keys
    from trilith.ingest.stream.source import Source
    from trilith.job.plan import Plan
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions


def as_input_data(data: Any, keys: Keys, folder: Path) -> TableData | FileData:
    """Wrap what a user passed as data. `keys` are the job's keys, and `folder` is where its modules are."""
    if isinstance(data, str | os.PathLike):
        from trilith.api.file_data import FileData

        return FileData(os.fspath(data), keys, folder)
    return TableData(data, keys, folder)


def plan_for_data(data: Any, keys: Keys, folder: Path) -> Plan:
    """Return the plan of a job whose source is replaced by a table or a path."""
    section = keys.get("source") or {}
    if section:
        # The job's own format may imply the label and the time.
        implied = model_definition(job_from_keys(keys, folder, "job"))
        keys = {key: implied[key] for key in ("event_time", "label") if key in implied} | keys

    # Data in another format takes only the source's keys that apply to every format.
    kept = ("lateness", "unique", "order_by", "shuffle")
    has_same_format = (
        isinstance(data, str | os.PathLike)
        and "path" in section
        and _suggest_same_format(Path(data), Path(section["path"]))
    )
    source_keys = {key: value for key, value in section.items() if has_same_format or key in kept}
    keys = {**keys, "source": source_keys}

    opened = as_input_data(data, keys, folder)
    job = job_from_keys(with_in_memory_source(keys), folder, "job")
    plan = opened.plan(job)
    if not isinstance(opened, TableData):
        return plan

    source = opened.source(job, plan)
    if _needs_shuffle(job, plan, source, stream_offset_count(job, opened.frame.rows)):
        opened.shuffles = True
        source = opened.source(job, plan)
    return with_another_pass(replace(plan, source=source), job, opened.frame.rows)


def _suggest_same_format(first: Path, second: Path) -> bool:
    """Return whether two paths have the same last suffix, and do not name two formats, as a.csv.gz and b.jsonl.gz do."""
    from trilith.job.opening.formats import FILE_FORMATS

    if first.suffix != second.suffix:
        return False
    if first.suffix not in (".gz", ".zst"):
        return True

    suffixes = {Path(first.stem).suffix, Path(second.stem).suffix}
    named = [entry for entry in FILE_FORMATS.values() if suffixes.intersection(entry.suffixes)]
    return len(named) <= 1


def _needs_shuffle(job: LoadedJob, plan: Plan, table: Source, length: int) -> bool:
    """Return whether a job would shuffle a file with a table's rows."""
    from trilith.ingest.sources.ordering.order_check import check_order

    # Without a rule, the job never shuffles. A rule that is not forced applies only if the rows are found to be
    # sorted. A stored model's recipe takes precedence over the plan's.
    rule = shuffle_rule(job, plan)
    stored = None if rule is None else _newest_checkpoint(plan)
    if stored is not None:
        _, manifest = stored
        rule = shuffle_rule(job, replace(plan, recipe=stored_recipe(manifest.description, job)))

    if rule is None:
        return False
    if rule.is_forced:
        return True
    return check_order(table.read, table.partitions(), rule.columns, rule.slate, length).is_ordered


def _newest_checkpoint(plan: Plan) -> tuple[Location, Manifest] | None:
    from trilith.ps.store.catalog import CheckpointCatalog
    from trilith.ps.store.opening import open_location

    if plan.store is None:
        return None
    location = open_location(plan.store.url)
    manifest = CheckpointCatalog(location).take_inventory().newest_manifest
    return None if manifest is None else (location, manifest)


def with_another_pass(plan: Plan, job: LoadedJob, rows: int) -> Plan:
    """Return the plan with its passes added to those that its store has finished, so that equal data trains again.

    The plan's source must have one partition, with `rows` records.
    """
    from trilith.ps.store.records.retired import load_retired_offsets

    stored = _newest_checkpoint(plan)
    positions: Positions = {}
    if stored is not None:
        location, manifest = stored
        positions = load_retired_offsets(location, manifest.positions)

    [name] = plan.source.partitions()
    done = passes_done(positions, name, stream_offset_count(job, rows))
    passes = job.settings.train.passes + done
    return replace(plan, train=replace(plan.train, passes=passes))
