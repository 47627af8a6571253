"""Open a job's catalog of items, or a file with a newer version of that catalog."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import RecordsError
from trilith.ingest.sources.checks.unrelated_files import DataFileFinder
from trilith.ingest.sources.items.item_rows import LISTED, ItemRows
from trilith.ingest.sources.items.shop_exports import ShopExport, find_name, shop_exports
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.job.opening.file import detect_format, source_section
from trilith.job.opening.formats import FORMATS
from trilith.job.opening.source import open_source
from trilith.job.recipe.examples import build_feature_spec, resolve_availability
from trilith.job.recipe.feature_slots import assign_slots
from trilith.job.schema.columns import attribute_columns
from trilith.job.schema.sources import CatalogRowsSection, SourceSection

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    import pyarrow as pa

    from trilith.ingest.stream.source import Source
    from trilith.job.schema.document import KeyPath
    from trilith.job.schema.event_source import FilesSource
    from trilith.job.schema.job_file import LoadedJob


def open_catalog(
    job: LoadedJob, section: SourceSection, key: KeyPath = ("source",), events_at: str | None = None
) -> tuple[Source, ItemRows]:
    """Open a catalog. Raises the same errors as open_source(), and reports those about `section` at `key`.

    Returns the source of its raw rows, and the rules that turn those rows into items.
    """
    spec = build_feature_spec(job, assign_slots(job.settings.features, None))
    if spec.recommended is None:
        job.reject(("serve",), "the job recommends no items; set serve.recommend")

    item_column = next(
        feature.columns[0] for feature in spec.features if feature.name == spec.recommended
    )
    stages = job.settings.stages
    keys = (stages.catalog_rows if stages else None) or CatalogRowsSection()
    # With stages.catalog, the history itself is the catalog. It has one row per item, unless the job describes its rows.
    is_plain_list = stages is not None and stages.catalog and stages.catalog_rows is None
    availability = resolve_availability(job, spec)
    rows = ItemRows(
        item_column,
        [feature for feature in spec.features if feature.attribute_of],
        availability,
        spec.missing,
        has_variants=not is_plain_list,
        id=keys.id or item_column,
        export=_resolve_export(keys, availability.feature.columns if availability else (), job),
        published=keys.published,
        keep_variants=keys.keep_variants,
    )

    attributes = attribute_columns(job)
    if keys.export or keys.hidden or keys.sold_out:
        # The rules fill in this attribute, so it is not read from the file.
        attributes.discard(LISTED)
    also = sorted(attributes.union(keys.published, rows.export.column_names()) - {rows.id})
    catalog_job = job.with_source(section, key)
    return open_source(catalog_job, [rows.id], also=also, events_at=events_at), rows


def _resolve_export(keys: CatalogRowsSection, stock: Sequence[str], job: LoadedJob) -> ShopExport:
    """Return the rules for reading a shop system's export file. Raises JobFileError.

    They are the built-in rules that `keys.export` names, extended or overridden by the other keys.

    stock: The columns from which the job reads an item's availability. It is empty if the job has no such rule.
    """
    place = ("stages", "catalog_rows")
    export = shop_exports().get(keys.export) if keys.export else ShopExport()
    if export is None:
        job.reject((*place, "export"), f"unknown export; use one of {', '.join(shop_exports())}")
    if (keys.hidden or keys.sold_out) and not stock:
        job.reject(place, "no attribute can withdraw these rows; set serve.recommend.available")

    def rules(values_by_column: Mapping[str, Sequence[str]] | None) -> list[dict[str, str]]:
        """Return one rule for each value. A rule maps a column to a regular expression."""
        return [
            {column: re.escape(value)}
            for column, values in (values_by_column or {}).items()
            for value in values
        ]

    # These built-in rules apply only if the job reads availability from the export's own stock column.
    if not find_name(export.stock, stock):
        export = replace(export, backorders=(), shared_stock=())
    backorders = {name: [value] for name, value in (keys.backorders or {}).items()}
    return replace(
        export,
        parent=keys.parent or export.parent,
        parent_key=keys.parent_key or export.parent_key,
        hidden=[*export.hidden, *rules(keys.hidden)],
        sold_out=rules(keys.sold_out),
        backorders=[*export.backorders, *rules(backorders)],
    )


def _catalog_section(job: LoadedJob) -> SourceSection | None:
    """Return the source of the job's catalog: the history if stages.catalog is set, or else stages.items."""
    stages = job.settings.stages
    if stages is None:
        return None
    return stages.history if stages.catalog else stages.items


def count_catalog(job: LoadedJob) -> dict[str, Any] | None:
    """Read a job's catalog, and return its row and item counts and the name of the shop system that exported it.

    Returns None if the job has no catalog. Raises the same errors as open_source().
    """
    section = _catalog_section(job)
    if section is None:
        return None

    source, rows = open_catalog(job, section)
    for name in source.partitions():
        if chunks := list(source.read(name, 0)):
            rows.merge(concat_batches([chunk.columns for chunk in chunks]))
            malformed = sum(len(chunk.rejected) for chunk in chunks)
            rows.counts.update(rows=malformed, skipped=malformed)
    return {"export": rows.export.name, **rows.counts} if rows.counts else None


def read_catalog(job: LoadedJob, path: Path, *, may_skip: bool = True) -> Iterator[pa.RecordBatch]:
    """Yield the raw item and attribute columns of a catalog file, with one row for each item.

    Attributes that the file lacks are omitted. Invalid values become null, with a logged warning.

    may_skip: Whether to skip malformed rows with a warning, instead of raising RecordsError.
    Raises JobFileError if the item's column is missing, and SourceError if the file cannot be read.
    """
    source, rows = open_catalog(job, _export_section(job, path))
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
    """Return the source section with which to read the catalog file at `path`.

    If the file has the same format as the catalog in `stages`, reuse that catalog's settings. Otherwise use defaults.
    """
    file = DataFileFinder(str(path))()[0]
    kind = detect_format(file) or ("jsonl" if ".json" in file.suffixes else None)

    catalog = _catalog_section(job)
    if catalog is not None and catalog.format in FORMATS:
        # A .csv file also matches a TSV catalog, because tab-separated files are often named .csv.
        is_tab_separated = kind == "csv" and catalog.format == "tsv"
        if kind in (None, catalog.format) or is_tab_separated:
            return cast("FilesSource", catalog).model_copy(update={"path": str(path.absolute())})

    keys: dict[str, Any] = {"format": kind or "csv"}
    if keys["format"] in ("csv", "tsv"):
        keys["newlines_in_values"] = True
    return source_section(**keys, path=str(path.absolute()))
