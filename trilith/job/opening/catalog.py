"""Open a job's catalog, or a new export of it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import RecordsError
from trilith.ingest.sources.item_rows import ItemRows
from trilith.ingest.sources.unrelated_files import DataFileFinder
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.job.opening.file import FORMATS, detect_format
from trilith.job.opening.source import open_source
from trilith.job.recipe.examples import build_feature_spec, resolve_availability
from trilith.job.recipe.feature_slots import assign_slots
from trilith.job.schema.columns import attribute_columns
from trilith.job.schema.document import ErrorLocations
from trilith.job.schema.sources import CatalogRowsSection, SourceSection

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    import pyarrow as pa

    from trilith.ingest.stream.events import Source
    from trilith.job.schema.job_file import LoadedJob


def open_catalog(
    job: LoadedJob, section: SourceSection, errors: ErrorLocations, events_at: str | None = None
) -> tuple[Source, ItemRows]:
    """Return the raw rows of a list of items, and the job's rules for them. Raises as open_source()."""
    spec = build_feature_spec(job, assign_slots(job.settings.features, None), errors)
    if spec.recommended is None:
        errors.reject(("serve",), "the job recommends no items; set serve.recommend")
    item = next(feature.columns[0] for feature in spec.features if feature.name == spec.recommended)
    stages = job.settings.stages
    keys = (stages.catalog_rows if stages else None) or CatalogRowsSection()
    rows = ItemRows(
        item,
        [feature for feature in spec.features if feature.attribute_of],
        resolve_availability(job, spec),
        spec.missing,
        has_variants=not (stages and stages.catalog and stages.catalog_rows is None),
        **keys.model_dump() | {"id": keys.id or item},
    )
    others = {*attribute_columns(job), keys.parent, keys.parent_key, *keys.published}
    others = others.union(keys.backorders or ()) - {rows.id}
    listed = replace(job, settings=job.settings.model_copy(update={"source": section}))
    also = sorted(filter(None, others))
    return open_source(listed, [rows.id], errors, also=also, events_at=events_at), rows


def read_catalog(job: LoadedJob, path: Path, *, may_skip: bool = True) -> Iterator[pa.RecordBatch]:
    """Yield the raw item and attribute columns of an export, with one row for each item.

    Attributes that the file lacks are omitted. Invalid values become null, and with `may_skip`, malformed rows are
    skipped, both with a logged warning. Raises JobFileError if the item's column is missing, RecordsError or SourceError.
    """
    source, rows = open_catalog(job, _export_section(job, path), ErrorLocations(job.document))
    chunks = [chunk for name in source.partitions() for chunk in source.read(name, 0)]
    if rejected := [record for chunk in chunks for record in chunk.rejected]:
        problem = f"{len(rejected):,} rows of {path} cannot be read: {rejected[0].reason}"
        if not may_skip:
            raise RecordsError(f"{problem}; correct them, or give --keep-missing to skip them")
        rows.warn(problem)
    if chunks:
        items = rows.merge(concat_batches([chunk.columns for chunk in chunks]))[0]
        attributes = attribute_columns(job).intersection(items.schema.names) - {rows.item}
        items = items.select([rows.item, *sorted(attributes)])
        for begin in range(0, len(items), DEFAULT_CHUNK_ROWS):
            yield items.slice(begin, DEFAULT_CHUNK_ROWS)


def _export_section(job: LoadedJob, path: Path) -> Any:
    """Return the source section of the job's catalog with another path, unless the formats differ."""
    stages, file = job.settings.stages, DataFileFinder(str(path))()[0]
    own: Any = stages and (stages.history if stages.catalog else stages.items)
    kind = detect_format(file) or ("jsonl" if ".json" in file.suffixes else None)
    keys: dict[str, Any] = {"format": kind or "csv"}
    if keys["format"] in ("csv", "tsv"):
        keys["newlines_in_values"] = True
    # A file with tabs is often named .csv.
    if (
        own
        and own.format in FORMATS
        and (kind in (None, own.format) or (kind, own.format) == ("csv", "tsv"))
    ):
        return own.model_copy(update={"path": str(path.absolute())})
    return TypeAdapter(SourceSection).validate_python(keys | {"path": str(path.absolute())})
