"""Create the file reader for a source section."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from trilith.ingest.sources import click_logs
from trilith.ingest.sources.delimited import DelimitedReader
from trilith.ingest.sources.delimited_text import DelimitedFormat
from trilith.ingest.sources.jsonl import JsonLinesReader
from trilith.ingest.sources.last_line import LastLinePolicy
from trilith.ingest.sources.localized_numbers import NumberNormalizer, NumberSeparators
from trilith.ingest.sources.text_members import with_json_members
from trilith.job.schema.columns import number_columns
from trilith.job.schema.sources import (
    ArrowSource,
    AvazuSource,
    CriteoSource,
    CsvSource,
    JsonlSource,
    ParquetSource,
    TfRecordSource,
    TsvSource,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.ingest.sources.id_fields import IdColumns
    from trilith.ingest.sources.reader import Reader
    from trilith.job.schema.job_file import LoadedJob

    _TextSection = CsvSource | TsvSource | JsonlSource | CriteoSource | AvazuSource
    FilesSection = _TextSection | ParquetSource | ArrowSource | TfRecordSource


def make_job_reader(
    job: LoadedJob, columns: list[str], ids: IdColumns | None = None, known: Sequence[str] = ()
) -> Reader:
    """Return a reader for the given columns of a job's source files."""
    section: Any = job.settings.source
    # With a store, a later run may resume the file, so an unterminated last line is not final.
    are_final = job.settings.store is None and not section.follow
    # Sorting would hold each line beside its IDs, and a dotted name may need the strings of another column.
    if getattr(section, "order_by", None) or any("." in name for name in columns):
        ids = None
    return make_reader(
        section, columns, numbers=number_columns(job), known=known, are_final=are_final, ids=ids
    )


def make_reader(
    section: FilesSection,
    columns: list[str],
    *,
    numbers: Collection[str] = (),
    known: Sequence[str] = (),
    are_final: bool = False,
    ids: IdColumns | None = None,
) -> Reader:
    """Return a reader for the files of a source section.

    numbers: The columns to parse as numbers.
    known: Extra column names that help to recognize the header.
    are_final: Whether to read a last line that has no newline.
    ids: The columns that need not be strings.
    """
    last_lines = LastLinePolicy(are_final=are_final)
    match section:
        case CsvSource() | TsvSource():
            marks = NumberSeparators(section.decimal, section.thousands)
            make = partial(DelimitedReader, _delimited_format(section), known=known, ids=ids)
            make = partial(make, numbers=NumberNormalizer(numbers, marks), last_lines=last_lines)
            return with_json_members(lambda select: make(select=select), columns)
        case JsonlSource():
            return JsonLinesReader(
                select=columns,
                types=section.columns,
                max_record_bytes=section.max_record_bytes,
                last_lines=last_lines,
            )
        case ParquetSource(read_with="ray_data"):
            from trilith.ingest.sources.ray_data import RayDataParquetReader

            return RayDataParquetReader(select=columns)
        case ParquetSource():
            from trilith.ingest.sources.columnar import ParquetReader

            return ParquetReader(select=columns)
        case ArrowSource():
            from trilith.ingest.sources.columnar import ArrowReader

            return ArrowReader(select=columns)
        case TfRecordSource():
            from trilith.ingest.sources.tfrecord import TfRecordReader

            return TfRecordReader(columns)
        case CriteoSource():
            return click_logs.criteo_reader()
        case AvazuSource():
            return click_logs.AvazuReader()


def _delimited_format(section: CsvSource | TsvSource) -> DelimitedFormat:
    # A delimiter of several characters cannot be combined with quotes: quoting is off by default.
    quote = section.quote
    if len(section.delimiter) > 1 and "quote" not in section.model_fields_set:
        quote = None
    return DelimitedFormat(
        delimiter=section.delimiter,
        columns=section.columns,
        header=section.header,
        quote=quote,
        newlines_in_values=section.newlines_in_values,
        typed_header=section.typed_header,
        encoding=section.encoding,
        max_record_bytes=section.max_record_bytes,
    )
