"""The table of file formats, which jobs, commands and Model use to recognize and read files.

`trilith --help` imports this module, so each reader is imported only when it is created.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from trilith.ingest.sources.csv.id_fields import IdColumns
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.job.schema.sources import (
        ArrowSource,
        CsvSource,
        JsonlSource,
        ParquetSource,
        TfRecordSource,
        TsvSource,
    )


@dataclass(frozen=True)
class ReadOptions:
    """The options for reading files that are not keys of their source section.

    columns: The columns to read, or None for all.
    numbers: The columns to parse as numbers.
    known: Names of other columns that the file may have. They help to recognize the header line.
    are_final: Whether the files are complete, so that a last line without a newline is a whole record.
    ids: The columns that the reader may hash directly to feature IDs, without creating strings.
    used: All columns that the job uses, even if this reader needs only some of them.
    is_scoring: Whether the records are read for predictions, and so may lack their labels.
    """

    columns: Sequence[str] | None = None
    numbers: Collection[str] = ()
    known: Sequence[str] = ()
    are_final: bool = False
    ids: IdColumns | None = None
    used: frozenset[str] = frozenset()
    is_scoring: bool = False


@dataclass(frozen=True)
class FileFormat:
    """How to recognize and read the files of one format.

    make_reader: A function that creates the reader from a source section.
    suffixes: The file extensions. A format without any can be named only in a job file.
    signature: A function that recognizes the format by a file's first bytes, after decompression.
    has_types: Whether values have types. Otherwise they are all strings.
    """

    make_reader: Callable[[Any, ReadOptions], Reader]
    suffixes: tuple[str, ...] = ()
    signature: Callable[[bytes], bool] | None = None
    has_types: bool = True


def _delimited(section: CsvSource | TsvSource, options: ReadOptions) -> Reader:
    from trilith.ingest.sources.csv.delimited import DelimitedReader
    from trilith.ingest.sources.csv.delimited_text import DelimitedFormat
    from trilith.ingest.sources.csv.localized_numbers import NumberNormalizer, NumberSeparators
    from trilith.ingest.sources.nested.text_members import with_json_members
    from trilith.ingest.sources.text.last_line import LastLinePolicy

    # A delimiter of several characters cannot be combined with quotes: quoting is off by default.
    quote = section.quote
    if len(section.delimiter) > 1 and "quote" not in section.model_fields_set:
        quote = None
    layout = DelimitedFormat(
        delimiter=section.delimiter,
        columns=section.columns,
        header=section.header,
        quote=quote,
        newlines_in_values=section.newlines_in_values,
        typed_header=section.typed_header,
        encoding=section.encoding,
        max_record_bytes=section.max_record_bytes,
    )
    separators = NumberSeparators(section.decimal, section.thousands)

    def make(select: Sequence[str] | None) -> Reader:
        return DelimitedReader(
            layout,
            select=select,
            known=options.known,
            numbers=NumberNormalizer(options.numbers, separators),
            last_lines=LastLinePolicy(are_final=options.are_final),
            ids=options.ids,
        )

    return make(None) if options.columns is None else with_json_members(make, options.columns)


def _json_lines(section: JsonlSource, options: ReadOptions) -> Reader:
    from trilith.ingest.sources.formats.change_records import DeleteFilter
    from trilith.ingest.sources.formats.jsonl import JsonLinesReader
    from trilith.ingest.sources.text.last_line import LastLinePolicy

    return JsonLinesReader(
        select=options.columns,
        types=section.columns,
        max_record_bytes=section.max_record_bytes,
        last_lines=LastLinePolicy(are_final=options.are_final),
        deletes=DeleteFilter(section.envelope, options.used or frozenset(options.columns or ())),
    )


def _parquet(section: ParquetSource, options: ReadOptions) -> Reader:
    if section.read_with == "ray_data":
        from trilith.ingest.sources.ray_data import RayDataParquetReader

        return RayDataParquetReader(
            select=options.columns, max_record_bytes=section.max_record_bytes
        )
    from trilith.ingest.sources.formats.columnar import ParquetReader

    return ParquetReader(select=options.columns, max_record_bytes=section.max_record_bytes)


def _arrow(section: ArrowSource, options: ReadOptions) -> Reader:
    from trilith.ingest.sources.formats.columnar import ArrowReader

    return ArrowReader(select=options.columns, max_record_bytes=section.max_record_bytes)


def _tfrecord(section: TfRecordSource, options: ReadOptions) -> Reader:
    from trilith.ingest.sources.formats.tfrecord import TfRecordReader

    return TfRecordReader(options.columns, section.max_record_bytes)


def _is_tfrecord(head: bytes) -> bool:
    from trilith.ingest.sources.file_access.files import is_tfrecord

    return is_tfrecord(head)


def _libsvm(section: Any, options: ReadOptions) -> Reader:
    from trilith.ingest.sources.formats.libsvm import LibsvmReader
    from trilith.ingest.sources.formats.sparse.unused import entry_usage
    from trilith.ingest.sources.text.last_line import LastLinePolicy

    last_lines = LastLinePolicy(are_final=options.are_final)
    usage = entry_usage(section.path, options.used) if options.used else None
    has_fields = section.format == "libffm"
    return LibsvmReader(
        has_fields, options.columns, last_lines, options.used, usage, options.is_scoring
    )


def _has_entries(head: bytes, keys: int) -> bool:
    """Return whether a file's first bytes look like libsvm or libffm, whose lines are like `1 3:0.5 7:1`.

    Over a third of the lines that have more than a label must have entries, and the file must have no TSV header.

    keys: The number of integers before each value: 1 for libsvm (3:0.5), and 2 for libffm (0:3:0.5).
    """
    byte_order_mark = b"\xef\xbb\xbf"
    # Take each line up to its comment (#), if at least three characters remain. This skips a label such as 0 or -1.
    lines = re.findall(rb"(?m)^ *[^#\s][^#\r\n]+[^#\s]", head.removeprefix(byte_order_mark))
    entry = rb"(\d+:){%d}[-+.\deEnNa]+(\s+|$)" % keys  # the value is a number or NaN
    label = rb"[-+.\deE]+(:[-+.\deE]+)?\s+"  # with an optional weight
    # A weighted label looks like a libsvm entry, so the entry after it must not have a field.
    next_entry = rb"\d+:(?!\d+:)" if keys == 1 else rb"\d+:"
    # A line has an optional label, an optional query ID, one or two entries, and then its end or another entry.
    start = re.compile(rb"\s*(%b)?(qid:\S+\s+)?(%b){1,2}($|%b)" % (label, entry, next_entry))
    has_header = re.match(rb"[A-Za-z_][^:\n]*\t", head)
    return not has_header and sum(bool(start.match(line)) for line in lines) > len(lines) / 3


def _click_log(section: Any, _: ReadOptions) -> Reader:
    from trilith.ingest.sources.datasets.click_logs import AvazuReader, criteo_reader

    return criteo_reader() if section.format == "criteo" else AvazuReader()


def _starts_with(*prefixes: bytes) -> Callable[[bytes], bool]:
    return lambda head: head.startswith(prefixes)


# The formats, keyed by the value of source.format. Each also has a section class in job.schema.sources.
FILE_FORMATS = {
    "csv": FileFormat(_delimited, (".csv",), has_types=False),
    "tsv": FileFormat(_delimited, (".tsv",), has_types=False),
    "jsonl": FileFormat(_json_lines, (".jsonl", ".ndjson")),
    "parquet": FileFormat(_parquet, (".parquet",), _starts_with(b"PAR1\x15")),
    "arrow": FileFormat(
        _arrow,
        (".arrow", ".feather", ".ipc", ".arrows"),
        _starts_with(b"ARROW1\0\0", b"\xff\xff\xff\xff"),  # a file, or a stream
    ),
    "tfrecord": FileFormat(_tfrecord, (".tfrecord",), _is_tfrecord),
    "libsvm": FileFormat(_libsvm, (".libsvm", ".svm"), lambda head: _has_entries(head, keys=1)),
    "libffm": FileFormat(_libsvm, (".libffm", ".ffm"), lambda head: _has_entries(head, keys=2)),
    "criteo": FileFormat(_click_log, has_types=False),
    "avazu": FileFormat(_click_log, has_types=False),
}
# The formats that commands can detect, and that --format accepts. FORMATS_TEXT lists them for help messages.
FORMATS = tuple(name for name, entry in FILE_FORMATS.items() if entry.suffixes)
FORMATS_TEXT = f"{', '.join(FORMATS[:-1])} or {FORMATS[-1]}"


def make_reader(section: Any, options: ReadOptions) -> Reader:
    """Return a reader for the files of a source section."""
    return FILE_FORMATS[section.format].make_reader(section, options)
