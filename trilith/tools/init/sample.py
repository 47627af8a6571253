"""Read a bounded sample of a file, folder, pattern or table with the readers that training uses."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import TypeAdapter

from trilith.ingest.arrow import concat_batches, decode_columns
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.constant_columns import ConstantColumnsReader, hive_partition_values
from trilith.ingest.sources.file_source import natural_key
from trilith.ingest.sources.stored_columns import column_names
from trilith.ingest.sources.tables.opening import open_table
from trilith.ingest.sources.tables.source import TableSource
from trilith.ingest.sources.unrelated_files import DataFileFinder
from trilith.ingest.stream.events import BEYOND, DEFAULT_CHUNK_ROWS, close_stream, count_records
from trilith.job.data_notes.data_facts import partitions_to_sample
from trilith.job.opening.file import FORMATS, all_columns_reader, detect_format
from trilith.job.opening.reader import make_reader
from trilith.job.schema.sources import SourceSection
from trilith.tools.init.errors import InitError
from trilith.tools.init.text_format import infer_separators, infer_text_settings, to_plain_numbers

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.reader import Reader
    from trilith.ingest.stream.events import EventChunk

    # Yields the chunks of one file from a record on.
    Read = Callable[[int], Iterator[EventChunk]]

# Limits on the values that are kept, and on those that are parsed to reach further into a text file.
_KEPT_VALUES, _PARSED_VALUES = 3_000_000, 20_000_000
_KEPT_RECORDS, _FILES = 130_000, 12
# Many short runs of records represent a sorted file. Beyond the parsed records, a text file gives a few more
# runs, each of which needs a scan, unless the files have more bytes than this.
_RUN_RECORDS, _LATE_RUNS, _SCANNED_BYTES = 1_024, 3, 1 << 30
_SIGNATURES = {b"PAR1": "parquet", b"ARRO": "arrow", b"\xff\xff\xff\xff": "arrow"}


@dataclass(frozen=True, slots=True)
class FormatOptions:
    """Source settings that the user gave. None means that the setting is inferred."""

    format: str | None = None
    delimiter: str | None = None
    header: bool | None = None
    columns: Sequence[str] | None = None
    encoding: str | None = None


@dataclass(frozen=True, slots=True)
class Sample:
    """Records from across the data, in file order.

    source: The job's `source` section without `path`.
    file_of: The number of each record's file.
    is_complete: Whether the sample has all records.
    pattern: A glob pattern that matches the data files within their folder, if there is one.
    """

    source: dict[str, Any]
    records: pa.RecordBatch
    file_of: I64
    is_complete: bool
    notes: Sequence[str] = ()
    pattern: str | None = None


def sample_data(path: str, options: FormatOptions) -> Sample:
    """Infer the format of the data and sample it. Raises InitError, SourceError or SourceSpecError."""
    if options.format not in (None, *FORMATS):
        raise InitError(f"unknown --format {options.format}; use one of {', '.join(FORMATS)}")
    if (table := open_table(path)) is not None:
        names = column_names(table.schema)
        source = TableSource(table, names)
        parts = source.partitions()
        reads: list[Read] = [
            partial(source.read, partition) for partition in partitions_to_sample(parts, _FILES)
        ]
        return _read_sample(
            {"format": "parquet"}, reads, len(parts), len(names), can_seek=False, can_scan=True
        )
    files = _data_files(path)
    by_name = {file.partition: file for file in files}
    chosen = [
        by_name[name] for name in partitions_to_sample(sorted(by_name, key=natural_key), _FILES)
    ]
    first = max(chosen, key=lambda file: file.filesystem.size(file.path) or 0)
    settings, names = infer_settings(first, options)
    notes = []
    if unusable := [name for name, count in Counter(names).items() if count > 1 or not name]:
        shown = ", ".join(name or "(unnamed)" for name in unusable)
        notes.append(f"columns without a unique name are left out: {shown}")
    names = [name for name in names if name not in unusable]
    if not names:
        raise InitError("the file has no named columns; give --no-header or --columns")
    wanted = list(dict.fromkeys([*names, *hive_partition_values(first.path)]))
    section: Any = TypeAdapter(SourceSection).validate_python({**settings, "path": path})
    reader = ConstantColumnsReader(make_reader(section, wanted, are_final=True), wanted)
    alike = [file for file in chosen if file is first or _has_most_columns(reader, file, names)]
    if others := [file.partition for file in chosen if file not in alike]:
        notes.append(f"files with other columns are not sampled: {', '.join(others)}")
    reads = [partial(reader.read, file) for file in alike]
    can_seek = settings["format"] == "parquet"
    can_scan = sum(file.filesystem.size(file.path) or 0 for file in alike) <= _SCANNED_BYTES
    sample = _read_sample(
        settings, reads, len(files), len(wanted), can_seek=can_seek, can_scan=can_scan
    )
    if settings["format"] in ("csv", "tsv"):
        sample = _normalize_separators(sample, first, section.delimiter)
    suffix = PurePosixPath(first.path).suffix
    pattern = (
        f"**/*{suffix}" if suffix and all(file.path.endswith(suffix) for file in files) else None
    )
    return replace(sample, pattern=pattern, notes=[*notes, *sample.notes])


def _has_most_columns(reader: Reader, file: DataFile, names: Sequence[str]) -> bool:
    """Return whether a file has most of the columns, unlike a table of attributes beside the log."""
    try:
        return len({*reader.columns(file)} & {*names}) > len(names) / 2
    except SourceError:
        return True  # sampling reports the error


def _data_files(path: str) -> list[DataFile]:
    """List the files of the most common type by size, which leaves out a README beside the data."""
    files = DataFileFinder(path)()
    sizes: Counter[str] = Counter()
    for file in files[:: max(1, len(files) // 100)]:
        sizes[file.format_suffix] += file.filesystem.size(file.path) or 0
    kind = sizes.most_common(1)[0][0]
    return [file for file in files if file.format_suffix == kind]


def infer_settings(file: DataFile, options: FormatOptions) -> tuple[dict[str, Any], list[str]]:
    """Return the source settings of a file, and its column names."""
    with file.open() as opened:
        kind = options.format or _SIGNATURES.get(opened.read(4))
    kind = kind or ("tfrecord" if detect_format(file) == "tfrecord" else None)
    settings: dict[str, Any] = {"format": kind}
    names: list[str] = []
    if kind not in ("parquet", "arrow", "tfrecord"):
        try:
            settings, names = infer_text_settings(
                file,
                kind=kind,
                delimiter=options.delimiter,
                header=options.header,
                columns=options.columns,
                encoding=options.encoding,
            )
        except LookupError as error:
            if options.encoding is None:
                raise
            raise InitError(f"{error}; give an --encoding such as utf-8 or cp1252") from error
    return settings, names or list(all_columns_reader(file, settings["format"]).columns(file))


def _read_sample(
    source: dict[str, Any],
    reads: Sequence[Read],
    files: int,
    width: int,
    *,
    can_seek: bool,
    can_scan: bool,
) -> Sample:
    kept = min(_KEPT_RECORDS, _KEPT_VALUES // width) // max(1, len(reads))
    parsed = _PARSED_VALUES // width // max(1, len(reads))
    chunks: list[tuple[int, EventChunk]] = []
    is_complete, failures = len(reads) == files, []
    for number, read in enumerate(reads):
        own: list[EventChunk] = []
        try:
            is_complete &= (
                _sample_by_seeking(read, kept, own)
                if can_seek
                else _sample_by_scanning(read, kept, parsed, own)
            )
            if can_scan and not can_seek and own and own[-1].span.end >= parsed:
                _add_late_runs(read, kept, own)
        except SourceError as error:
            failures.append(error)
        chunks += [(number, chunk) for chunk in own]
    rejected = Counter(record.reason for _, chunk in chunks for record in chunk.rejected)
    notes = [
        *map(str, failures),
        *(f"{count:,} sampled records are invalid: {why}" for why, count in rejected.items()),
    ]
    chunks = [pair for pair in chunks if pair[1].columns.num_rows]
    if not chunks:
        if failures:
            raise failures[0]
        raise InitError("; ".join(["the data has no valid records", *notes]))
    file_of = np.concatenate([np.full(chunk.columns.num_rows, at) for at, chunk in chunks])
    records = concat_batches([chunk.columns for _, chunk in chunks])
    return Sample(source, records, file_of, is_complete, notes)


def _sample_by_seeking(read: Read, kept: int, chunks: list[EventChunk]) -> bool:
    """Add evenly spaced chunks of a file that stores its length. Return whether they are all of it."""
    length = count_records(read, default=0)
    if length <= 8 * kept:
        return _sample_by_scanning(read, kept, BEYOND, chunks)
    count = max(2, kept // DEFAULT_CHUNK_ROWS)
    for begin in np.linspace(0, max(0, length - DEFAULT_CHUNK_ROWS), count).astype(int).tolist():
        stream = read(begin)
        with suppress(StopIteration):
            chunks.append(next(stream))
        close_stream(stream)
    return False


def _sample_by_scanning(read: Read, kept: int, parsed: int, chunks: list[EventChunk]) -> bool:
    """Add evenly spaced runs of a file's first `parsed` records, and the last. Return whether that is all of it."""
    stream, stride, last = read(0), 1, None
    try:
        for at, last in enumerate(run for chunk in stream for run in _split_runs(chunk)):
            if at % stride == 0:
                chunks.append(last)
                if len(chunks) > 4 and sum(run.columns.num_rows for run in chunks) > kept:
                    del chunks[1::2]
                    stride *= 2
            if last.span.end >= parsed:
                return False
    finally:
        close_stream(stream)
        if last is not None and chunks[-1] is not last:
            chunks.append(last)
    return stride == 1


def _split_runs(chunk: EventChunk) -> Iterator[EventChunk]:
    """Yield copies of a chunk's rows in short runs. The first has its rejected records."""
    rows = decode_columns(chunk.columns)
    for begin in range(0, rows.num_rows or 1, _RUN_RECORDS):
        own = np.arange(begin, min(begin + _RUN_RECORDS, rows.num_rows))
        yield replace(chunk, columns=rows.take(own), rejected=() if begin else chunk.rejected)


def _add_late_runs(read: Read, kept: int, chunks: list[EventChunk]) -> None:
    """Replace a share of the runs from a file's beginning with runs from the rest of it."""
    parsed, length = chunks[-1].span.end, count_records(read, default=0)
    if length > parsed:
        size = min(
            DEFAULT_CHUNK_ROWS,
            max(1, kept * (length - parsed) // length // _LATE_RUNS),
            (length - parsed) // _LATE_RUNS or 1,
        )
        chunks[:] = chunks[:: length // parsed]
        for end in np.linspace(parsed, length, _LATE_RUNS + 1)[1:].astype(int).tolist():
            stream = read(end - size)
            chunks += [replace(run, columns=run.columns[:size]) for run in islice(stream, 1)]
            close_stream(stream)


def _normalize_separators(sample: Sample, file: DataFile, delimiter: str) -> Sample:
    """Infer the decimal and thousands separators, and normalize the columns that they make numeric."""
    marks = infer_separators(file, sample.records, delimiter)
    if not marks:
        return sample
    return replace(
        sample, source=sample.source | marks, records=to_plain_numbers(sample.records, marks)
    )
