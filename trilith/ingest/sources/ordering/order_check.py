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
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F64, I64
    from trilith.ingest.stream.events import EventChunk

    # Yields the chunks of a file from a record on.
    Read = Callable[[str, int], Iterator[EventChunk]]

_FILES, _VALUES, _ROWS, _FEWEST_ROWS = 32, 1 << 22, 1 << 18, 256
_BLOCK_ROWS = 2, 8, 64, 512
# A random order passes each test except once in 30,000 times. A false alarm only costs the shuffle.
_SIGMAS = 4
# Files, or the fifths of the sample, differ if they explain this share of a column's variance.
_BETWEEN_PARTS = 0.05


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
) -> OrderFindings:
    """Compare the means of blocks of consecutive records, and of files, with those of a random order.

    columns: The columns to test, and whether each holds IDs. slate: Only a slate's first record is tested.
    length: The number of records of a source that cannot count them.
    """
    chosen = np.linspace(0, len(files) - 1, min(len(files), _FILES)).astype(int).tolist()
    rows = max(_FEWEST_ROWS, min(_ROWS, _VALUES // max(1, len(columns))) // max(1, len(chosen)))
    parts: list[F64] = []
    origins: list[int] = []
    for number, at in enumerate(chosen):
        with suppress(SourceError):  # training reports a damaged file
            for batch in _sample(read, files[at], rows, length):
                keys = slate_keys(batch, [slate or ""], USUAL_MISSING)
                firsts = np.sort(np.unique(keys, return_index=True)[1])
                parts.append(
                    np.array([_to_numbers(batch, *own)[firsts] for own in columns.items()])
                )
                origins += [number] * len(firsts)
    is_ordered = files_differ = False
    drifts: dict[str, float] = {}
    for name, values in zip(columns, np.hstack(parts) if origins else (), strict=False):
        _, distinct, counts = np.unique(values, return_inverse=True, return_counts=True)
        ranks = (counts.cumsum() - counts / 2)[distinct]
        if len(counts) > 1:
            scores = (ranks - ranks.mean()) / ranks.std()
            places = np.arange(len(ranks))
            share = _explained_share(scores, np.array(origins))
            files_differ |= share > _BETWEEN_PARTS
            is_ordered |= share > 0 or any(
                _explained_share(scores, places // size) for size in _BLOCK_ROWS
            )
            if (drift := _explained_share(scores, 5 * places // len(places))) > _BETWEEN_PARTS:
                drifts[name] = drift
    drifting = sorted(drifts, key=lambda name: -drifts[name])
    return OrderFindings(is_ordered, files_differ, tuple(drifting))


def _sample(read: Read, file: str, rows: int, length: int) -> Iterator[pa.RecordBatch]:
    """Yield up to `rows` records of a file: the first ones, and three more runs, of which one is at its end."""
    run = rows // 8
    spans = [(0, 5 * run)]
    for begin, end in spans:
        chunks = read(file, begin)
        try:
            for chunk in chunks:
                if count := int(chunk.offsets.searchsorted(end)):
                    yield chunk.columns.slice(0, count)
                if chunk.span.end >= end:
                    if not begin:
                        length = count_records(partial(read, file), default=length)
                        step = max(run, (length - end) // 3)
                        spans += [(max(end, at - run), at) for at in range(length, end + 2, -step)][
                            ::-1
                        ]
                    break
        finally:
            close_stream(chunks)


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
    between = float((np.bincount(groups, scores) ** 2 / np.maximum(sizes, 1)).sum())
    # The chi-squared quantile, by Wilson and Hilferty's approximation.
    variance = 2 / (9 * degrees)
    limit = degrees * (1 - variance + _SIGMAS * variance**0.5) ** 3
    return (between - degrees) / len(scores) if between > limit else 0
