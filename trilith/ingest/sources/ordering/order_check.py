"""Test on a sample whether files are in a random order (docs/design/sources.md#shuffling)."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.hashing import hash_uniform
from trilith.ingest.stream.source import count_records
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import to_identifiers
from trilith.model.features.slates import slate_keys
from trilith.model.fids import column_fids

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Mapping, Sequence

    from trilith.base.arrays import F64, I64
    from trilith.ingest.stream.events import EventChunk

    # Yields the chunks of a file from a record on.
    Read = Callable[[str, int], Iterator[EventChunk]]

# The sample comes from at most _FILES files. It has at most _ROWS records and _VALUES values, except that each
# file's share is never less than _FEWEST_ROWS records.
_FILES = 32
_VALUES = 1 << 22
_ROWS = 1 << 18
_FEWEST_ROWS = 256
# The sizes of the blocks of consecutive records whose means are tested.
_BLOCK_ROWS = 2, 8, 64, 512
# A random order passes each test except once in 30,000 times. A false alarm only costs the shuffle.
_SIGMAS = 4
# Files, or the fifths of the sample, differ if they explain this share of a column's variance.
_BETWEEN_PARTS = 0.05
# Grouped values change at most this share as often as in a random order. Bursts in a log change far more often.
_GROUPED_CHANGES = 0.02


class OrderFindings(NamedTuple):
    """Whether the position of a record predicts one of its values, and whether its file does.

    drifting: The columns that differ between the fifths of the records, strongest first.
    """

    is_ordered: bool
    files_differ: bool
    drifting: tuple[str, ...]


def check_order(
    read: Read,
    files: Sequence[str],
    columns: Mapping[str, bool],
    slate: str | None,
    length: int = 0,
    *,
    label: str | None = None,
) -> OrderFindings:
    """Compare the means of blocks of consecutive records, and of files, with those of a random order.

    columns: The columns to test, and whether each holds IDs. slate: Only a slate's first record is tested.
    length: The number of records of a source that cannot count them.
    label: The label's column. Records that are grouped by it are in no time order, so nothing counts as drifting.
    """
    chosen = np.linspace(0, len(files) - 1, min(len(files), _FILES)).astype(int).tolist()
    total_rows = min(_ROWS, _VALUES // max(1, len(columns)))
    rows_per_file = max(_FEWEST_ROWS, total_rows // max(1, len(chosen)))

    parts: list[F64] = []  # each float64[columns, records]
    file_numbers: list[int] = []
    for number, index in enumerate(chosen):
        with suppress(SourceError):  # training reports a damaged file
            for batch in _sample(read, files[index], rows_per_file, length):
                keys = slate_keys(batch, [slate or ""], USUAL_MISSING)
                first_of_each_slate = np.sort(np.unique(keys, return_index=True)[1])
                values = [
                    _to_numbers(batch, name, is_id)[first_of_each_slate]
                    for name, is_id in columns.items()
                ]
                parts.append(np.array(values))
                file_numbers += [number] * len(first_of_each_slate)

    if not file_numbers:
        return OrderFindings(is_ordered=False, files_differ=False, drifting=())
    sample = dict(zip(columns, np.hstack(parts), strict=True))
    findings = _test_sample(sample, np.array(file_numbers))
    if label is not None and label in sample and _is_grouped_by_value(sample[label]):
        return findings._replace(drifting=())
    return findings


def _is_grouped_by_value(values: F64) -> bool:
    """Return whether equal values form a few long blocks, as in one or several sorted files."""
    _, codes, counts = np.unique(values, return_inverse=True, return_counts=True)
    changes = np.count_nonzero(np.diff(codes))
    changes_if_random = len(values) - np.square(counts).sum() / len(values)
    return bool(changes < _GROUPED_CHANGES * changes_if_random)


def _test_sample(columns: Mapping[str, F64], file_numbers: I64) -> OrderFindings:
    """Test the sampled values, which are in stored order. `file_numbers` identifies each record's file."""
    positions = np.arange(len(file_numbers))
    fifths = 5 * positions // len(positions)

    is_ordered = files_differ = False
    drifts: dict[str, float] = {}
    for name, values in columns.items():
        scores = _standardized_ranks(values)
        if scores is None:
            continue

        file_share = _explained_share(scores, file_numbers)
        files_differ |= file_share > _BETWEEN_PARTS
        block_shares = (_explained_share(scores, positions // size) for size in _BLOCK_ROWS)
        is_ordered |= file_share > 0 or any(block_shares)

        drift = _explained_share(scores, fifths)
        if drift > _BETWEEN_PARTS:
            drifts[name] = drift

    drifting = sorted(drifts, key=lambda name: -drifts[name])
    return OrderFindings(is_ordered, files_differ, tuple(drifting))


def _standardized_ranks(values: F64) -> F64 | None:
    """Return the z-scores of the values' ranks, or None for a constant. Ties share their mean rank."""
    _, inverse, counts = np.unique(values, return_inverse=True, return_counts=True)
    if len(counts) <= 1:
        return None
    ranks = (counts.cumsum() - counts / 2)[inverse]
    scores: F64 = (ranks - ranks.mean()) / ranks.std()
    return scores


def _sample(read: Read, file: str, rows: int, length: int) -> Iterator[pa.RecordBatch]:
    """Yield up to `rows` records of a file: the first 5/8 of them, and three spaced runs that end with the file."""
    run = rows // 8
    head_end = 5 * run
    is_long_enough = yield from _read_range(read, file, 0, head_end)
    if not is_long_enough:
        return

    length = count_records(partial(read, file), default=length)
    step = max(run, (length - head_end) // 3)
    # The division leaves up to 2 records, which must not become a fourth run.
    for end in reversed(range(length, head_end + 2, -step)):
        yield from _read_range(read, file, max(head_end, end - run), end)


def _read_range(
    read: Read, file: str, begin: int, end: int
) -> Generator[pa.RecordBatch, None, bool]:
    """Yield the records [begin, end), and return whether the file reaches `end`."""
    chunks = read(file, begin)
    try:
        for chunk in chunks:
            count = int(chunk.offsets.searchsorted(end))
            if count:
                yield chunk.columns.slice(0, count)
            if chunk.span.end >= end:
                return True
    finally:
        close_stream(chunks)
    return False


def _to_numbers(batch: pa.RecordBatch, name: str, is_id: bool) -> F64:
    """Return a column's numbers, with a hash in place of each other value. Lists count as a constant."""
    if name not in batch.schema.names or pa.types.is_nested(batch[name].type):
        return np.zeros(batch.num_rows)
    column = batch[name]
    numbers = np.full(len(column), np.nan) if is_id else parse_numbers(column, USUAL_MISSING).values
    if not np.isnan(numbers).any():
        return numbers
    hashes = hash_uniform(column_fids(np.uint64(0), to_identifiers(column)[0]), 0)
    return np.where(np.isnan(numbers), hashes, numbers)


def _explained_share(scores: F64, groups: I64) -> float:
    """Return the share of the variance of z-scores that lies between groups, or 0 if chance explains it."""
    sizes = np.bincount(groups)
    degrees = np.count_nonzero(sizes) - 1
    if not degrees:
        return 0
    # This is the sum of squares between the groups. In a random order, it is about chi-squared with the mean
    # `degrees`. The total sum of squares of z-scores is their number.
    between = float((np.bincount(groups, scores) ** 2 / np.maximum(sizes, 1)).sum())
    # The chi-squared quantile, by Wilson and Hilferty's approximation.
    variance = 2 / (9 * degrees)
    limit = degrees * (1 - variance + _SIGMAS * variance**0.5) ** 3
    return (between - degrees) / len(scores) if between > limit else 0
