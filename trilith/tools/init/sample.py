"""Read a bounded sample of a file, folder, pattern or table with the readers that training uses."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.reasons import ReasonCode, reason_code
from trilith.ingest.arrow import concat_batches, decode_columns, filter_rows
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import SAMPLE_BYTES, record_sizes
from trilith.ingest.sources.checks.unrelated_files import DataFileFinder
from trilith.ingest.sources.file_access.constant_columns import (
    ConstantColumnsReader,
    hive_partition_values,
)
from trilith.ingest.sources.file_source import natural_key
from trilith.ingest.sources.formats.libsvm import LINE, LibsvmReader
from trilith.ingest.sources.formats.sparse.column_names import FILE_WEIGHT, WEIGHT
from trilith.ingest.sources.formats.sparse.companions import COMPANION_SUFFIXES
from trilith.ingest.sources.nested.stored_columns import column_names
from trilith.ingest.sources.tables.opening import open_table
from trilith.ingest.sources.tables.source import TableSource
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.source import count_records
from trilith.job.data_notes.data_facts import (
    SAMPLE_RECORDS,
    partitions_to_sample,
    sample_spans,
)
from trilith.job.opening.file import (
    all_columns_reader,
    format_by_signature,
    format_by_suffix,
    source_section,
)
from trilith.job.opening.formats import FILE_FORMATS, FORMATS, ReadOptions, make_reader
from trilith.model.columns.values import SHOWN_CHARS
from trilith.ps.stream import display_name
from trilith.tools.init.columns import ColumnProfile, profile_columns
from trilith.tools.init.errors import InitError
from trilith.tools.init.text_format import (
    FormatOptions,
    Inferred,
    has_quoted_fields,
    infer_separators,
    infer_text_settings,
    to_plain_numbers,
)
from trilith.worker.accounting.usability import advice_for_rejection

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.events import EventChunk, RejectedRecord
    from trilith.tools.init.encoding import TextEncoding

    # Yields the chunks of one file, starting at the given record offset.
    Read = Callable[[int], Iterator[EventChunk]]

# The most values (records times columns) that the sample keeps, and the most that sampling parses.
_KEPT_VALUES = 3_000_000
_PARSED_VALUES = 20_000_000
# The most records that the sample keeps, and the most files that it reads.
_KEPT_RECORDS = 130_000
_FILES = 12
_LINE_VALUES = 300  # the assumed width of a libsvm line, until its columns are known
# A file is normally sampled in many short runs of records, so that the sample is representative even of a sorted file.
# A file that is too long to parse whole gets only this many, because each run may rescan the file.
_LONG_RUNS = 6
# Text files that are larger than this in total are sampled only near their beginning.
_SCANNED_BYTES = 1 << 30
# These formats are told apart by the file's content, whatever its extension.
_TEXT_FORMATS = ("csv", "tsv", "jsonl")


@dataclass(frozen=True)
class Sample:
    """Records from across the data, in file order.

    source: The job's `source` section without `path`.
    file_of: The number of each record's file.
    is_complete: Whether the sample has all records.
    notes, rejected: Messages for the user about the data, and the sampled records that were invalid.
    pattern: A glob pattern that matches the data files within their folder, if there is one.
    has_unnamed_index: Whether the first column is not read, because it has no name.
    encoding: The encoding of delimited text.
    """

    source: dict[str, Any]
    records: pa.RecordBatch
    file_of: I64
    is_complete: bool
    notes: Sequence[str] = ()
    rejected: Sequence[RejectedRecord] = ()
    pattern: str | None = None
    has_unnamed_index: bool = False
    encoding: TextEncoding | None = None

    @property
    def weight_column(self) -> str | None:
        """The column that the file format defines as the weight of each example, if the data has one."""
        if self.source["format"] not in ("libsvm", "libffm"):
            return None
        names = self.records.schema.names
        return next((name for name in (WEIGHT, FILE_WEIGHT) if name in names), None)

    @cached_property
    def columns(self) -> dict[str, ColumnProfile]:
        has_types = FILE_FORMATS[self.source["format"]].has_types
        return profile_columns(self.records, has_types=has_types)


def sample_data(path: str, options: FormatOptions) -> Sample:
    """Infer the format of the data and sample it. Raises InitError, SourceError or SourceSpecError."""
    if options.format not in (None, *FORMATS):
        raise InitError(f"unknown --format {options.format}; use one of {', '.join(FORMATS)}")
    table = open_table(path)
    if table is None:
        return _sample_files(path, options)

    names = column_names(table.schema)
    source = TableSource(table, names)
    partitions = source.partitions()
    reads = [partial(source.read, name) for name in partitions_to_sample(partitions, _FILES)]
    return _read_sample({"format": "parquet"}, reads, len(partitions), len(names), can_count=True)


def _sample_files(path: str, options: FormatOptions) -> Sample:
    """Sample a few of the files, with the format and the columns of the largest among them."""
    files = _data_files(path)
    by_name = {file.partition: file for file in files}
    chosen = [
        by_name[name] for name in partitions_to_sample(sorted(by_name, key=natural_key), _FILES)
    ]
    largest = max(chosen, key=_size_bytes)

    inferred = infer_settings(largest, options)
    sample = _read_files(path, files, chosen, inferred)
    if not _may_have_multiline_values(sample):
        return sample

    # The inference reads only the start of a file, and the first value with a line break may come later.
    multiline = inferred._replace(settings=inferred.settings | {"newlines_in_values": True})
    second = _read_files(path, files, chosen, multiline)
    return second if len(second.rejected) < len(sample.rejected) else sample


def _may_have_multiline_values(sample: Sample) -> bool:
    """Return whether records were rejected that `newlines_in_values` could make valid."""
    if not has_quoted_fields(sample.source) or sample.source.get("newlines_in_values"):
        return False
    return any(reason_code(record.reason) is ReasonCode.QUOTING for record in sample.rejected)


def _read_files(
    path: str, files: Sequence[DataFile], chosen: Sequence[DataFile], inferred: Inferred
) -> Sample:
    """Sample the `chosen` ones among `files`, with the settings that were inferred from the largest of them."""
    largest = max(chosen, key=_size_bytes)
    settings = inferred.settings
    names = inferred.columns
    notes = list(inferred.notes)
    section = source_section(**settings, path=path)
    size = sum(map(_size_bytes, chosen))
    can_count = settings["format"] == "parquet" or size <= _SCANNED_BYTES

    line_reader = make_reader(section, ReadOptions([LINE], are_final=True))
    if isinstance(line_reader, LibsvmReader):
        # An index may first occur anywhere, so lines from across the data decide the columns.
        reads = [partial(line_reader.read, file) for file in chosen]
        sample = _read_sample(settings, reads, len(files), _LINE_VALUES, can_count=can_count)
        names = line_reader.choose_columns(sample.records[LINE], largest)

    # pandas and R write their row numbers as a first column without a name.
    has_index = len(names) > 1 and not names[0]
    names = _unique_names(names[1:] if has_index else names, notes)
    wanted = list(dict.fromkeys([*names, *hive_partition_values(largest.path)]))
    reader = ConstantColumnsReader(
        make_reader(section, ReadOptions(wanted, are_final=True)), wanted
    )
    alike = [file for file in chosen if file is largest or _has_most_columns(reader, file, names)]
    if others := [file.partition for file in chosen if file not in alike]:
        notes.append(f"files with other columns are not sampled: {', '.join(others)}")
    reads = [partial(reader.read, file) for file in alike]
    sample = _read_sample(settings, reads, len(files), len(wanted), can_count=can_count)

    if settings["format"] in ("csv", "tsv"):
        separators = infer_separators(largest, sample.records, section.delimiter)
        records = to_plain_numbers(sample.records, separators) if separators else sample.records
        sample = replace(sample, source=settings | separators, records=records)
    return replace(
        sample,
        pattern=_glob_pattern(largest, files),
        notes=[*notes, *sample.notes],
        has_unnamed_index=has_index,
        encoding=inferred.encoding,
    )


def _size_bytes(file: DataFile) -> int:
    return file.filesystem.size(file.path) or 0


def _unique_names(names: Sequence[str], notes: list[str]) -> list[str]:
    """Return the names that identify one column, and report the others in `notes`. Raises InitError."""
    unusable = [name for name, count in Counter(names).items() if count > 1 or not name]
    if unusable:
        shown = ", ".join(name or "(unnamed)" for name in unusable)
        notes.append(
            f"columns without a unique name are left out: {shown}; rename them to use them"
        )

    usable = [name for name in names if name not in unusable]
    if not usable:
        raise InitError("the file has no named columns; give --no-header or --columns")
    return usable


def _glob_pattern(example: DataFile, files: Sequence[DataFile]) -> str | None:
    """Return a pattern for the extension of `example`, if all files have it."""
    suffix = PurePosixPath(example.path).suffix
    if suffix and all(file.path.endswith(suffix) for file in files):
        return f"**/*{suffix}"
    return None


def _has_most_columns(reader: Reader, file: DataFile, names: Sequence[str]) -> bool:
    """Return whether a file has more than half of `names`. If not, it probably holds other data, such as item attributes."""
    try:
        return len({*reader.columns(file)} & {*names}) > len(names) / 2
    except SourceError:
        return True  # sampling reports the error


def _data_files(path: str) -> list[DataFile]:
    """List the files whose extension accounts for the most bytes. This leaves out files such as a README."""
    files = DataFileFinder(path, COMPANION_SUFFIXES)()
    sizes: Counter[str] = Counter()
    for file in files[:: max(1, len(files) // 100)]:  # fewer than 200 files are measured
        sizes[file.format_suffix] += _size_bytes(file)
    main_suffix, _ = sizes.most_common(1)[0]
    return [file for file in files if file.format_suffix == main_suffix]


def infer_settings(file: DataFile, options: FormatOptions) -> Inferred:
    """Return the source settings of a file, its column names, and notes for the user."""
    # A signature is a format's leading bytes. The extension decides only for a format that has no signature.
    kind = options.format or format_by_signature(file)
    named = format_by_suffix(file)
    if kind is None and named is not None and FILE_FORMATS[named].signature is None:
        kind = named
    # These options show that the file is delimited text, although it seems to be in libsvm's format.
    is_delimited = kind in ("libsvm", "libffm") and (options.delimiter or options.columns)
    if kind not in (None, *_TEXT_FORMATS) and not is_delimited:
        return Inferred({"format": kind}, list(all_columns_reader(file, kind).columns(file)), [])

    try:
        return infer_text_settings(file, options)
    except LookupError as error:  # Python raises this for an unknown encoding
        if options.encoding is None:
            raise
        raise InitError(f"{error}; give an --encoding such as utf-8 or cp1252") from error


def _read_sample(
    source: dict[str, Any], reads: Sequence[Read], files: int, width: int, *, can_count: bool
) -> Sample:
    """Read an equal share of the sample from each of `reads`. The data has `files` files and `width` columns.

    can_count: Whether counting a file's records is affordable. If not, only the start of each file is sampled.

    A damaged file is sampled up to its error, which becomes a note unless no file gives any records.
    """
    kept_per_file = min(_KEPT_RECORDS, _KEPT_VALUES // width) // max(1, len(reads))
    parsed_per_file = _PARSED_VALUES // width // max(1, len(reads))

    chunks: list[tuple[int, EventChunk]] = []  # each with the number of its file
    failures: dict[int, SourceError] = {}
    is_complete = len(reads) == files
    for number, read in enumerate(reads):
        try:
            length = count_records(read, default=parsed_per_file) if can_count else parsed_per_file
        except SourceError as error:
            failures[number] = error
            length = error.offset
        is_complete &= length <= kept_per_file
        passes = _plan_passes(length, kept_per_file, is_long=length > parsed_per_file)
        budget = _ByteBudget(
            SAMPLE_BYTES / len(reads), [span for spans in passes for span in spans]
        )
        try:
            for spans in passes:
                chunks.extend((number, chunk) for chunk in _read_spans(read, spans, budget))
        except SourceError as error:
            failures[number] = error
        is_complete &= not budget.has_dropped

    rejected = [record for _, chunk in chunks for record in chunk.rejected]
    notes = [*map(str, failures.values()), *_describe_rejections(rejected)]

    chunks = [(number, chunk) for number, chunk in chunks if chunk.columns.num_rows]
    if not chunks:
        if failures:
            raise failures[min(failures)]
        raise InitError("; ".join(["the data has no valid records", *notes]))
    file_of = np.concatenate([np.full(chunk.columns.num_rows, file) for file, chunk in chunks])
    records = concat_batches([chunk.columns for _, chunk in chunks])
    return Sample(source, records, file_of, is_complete, notes, rejected)


def _describe_rejections(rejected: Sequence[RejectedRecord]) -> Iterator[str]:
    """Yield a note for each reason, with the first record that it applies to and a remedy."""
    for reason, count in Counter(record.reason for record in rejected).items():
        first = next(record for record in rejected if record.reason == reason)
        value = "" if first.value is None else f", which has {first.value[:SHOWN_CHARS]!r}"
        yield (
            f"invalid records in the sample: {count:,} × {reason}; the first is record {first.offset + 1:,} of {display_name(first.partition)}{value}. "
            f"Correct them, or {advice_for_rejection(reason)}"
        )


def _plan_passes(length: int, records: int, *, is_long: bool) -> list[list[tuple[int, int]]]:
    """Return the ranges of offsets for each pass over a file, to sample `records` of its `length` records."""
    runs = _LONG_RUNS if is_long else max(_LONG_RUNS, records // SAMPLE_RECORDS)
    spans = sample_spans(length, runs, size=math.ceil(records / runs))
    if is_long:
        return [[span] for span in spans]  # each pass skips to its range
    return [spans or [(0, 1)]]  # even an empty file is read, to report its errors


class _ByteBudget:
    """The bytes that one file's sample may take. Each range of offsets gets an equal share, and any unused earlier ones."""

    def __init__(self, size_bytes: float, spans: Sequence[tuple[int, int]]) -> None:
        self._share_bytes = size_bytes / len(spans)
        self._begins = np.array([begin for begin, _ in spans])
        self._used_bytes = 0
        self.has_dropped = False

    def admit(self, chunk: EventChunk, is_wanted: Bool) -> Bool:
        """Return a mask of the wanted rows that fit, which are the first ones of each range."""
        sizes = record_sizes(chunk.columns)
        ranges_begun = self._begins.searchsorted(chunk.offsets, "right")
        is_admitted = is_wanted.copy()
        for shares in np.unique(ranges_begun[is_wanted]).tolist():
            rows = np.flatnonzero(is_wanted & (ranges_begun == shares))
            used_before = self._used_bytes + sizes[rows].cumsum() - sizes[rows]
            fits = used_before < shares * self._share_bytes

            is_admitted[rows] = fits
            self._used_bytes += int(sizes[rows[fits]].sum())
            self.has_dropped |= not fits.all()
        return is_admitted


def _read_spans(
    read: Read, spans: Sequence[tuple[int, int]], budget: _ByteBudget
) -> Iterator[EventChunk]:
    """Yield the records in ascending ranges of offsets that fit the budget, in one pass over a file."""
    # Begins and ends alternate, so an offset is inside a range if it has reached an odd number of edges.
    edges = np.ravel(spans)
    stream = read(spans[0][0])
    try:
        for chunk in stream:
            is_inside = edges.searchsorted(chunk.offsets, "right") % 2 == 1
            invalid = [
                record
                for record in chunk.rejected
                if edges.searchsorted(record.offset, "right") % 2
            ]
            columns = filter_rows(decode_columns(chunk.columns), budget.admit(chunk, is_inside))
            yield replace(chunk, columns=columns, rejected=invalid)
            if chunk.span.end >= edges[-1]:
                return
    finally:
        close_stream(stream)
