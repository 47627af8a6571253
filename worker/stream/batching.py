"""Batches of batch_size examples each, however the stream comes in pieces."""

from __future__ import annotations

import sys
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.events import close_stream
from trilith.worker.stream.micro_batch import joined
from trilith.worker.stream.slates import cuts_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.worker.stream.micro_batch import MicroBatch

    # How many examples each of n records becomes, at least 1: int64[n].
    Sizes = Callable[[pa.RecordBatch], I64]

# Small batches are read and prepared together, up to so many records of them: what a call costs is then
# shared by all. More would wait longer for those that learn, and gain little. Benchmark: benchmarks.train,
# lr_default_batch_vs_vw.
_RECORDS_AT_ONCE = 8_192


def batches_at_once(batch_size: int) -> int:
    """How many batches of this size are best read and prepared together."""
    return max(1, _RECORDS_AT_ONCE // batch_size)


def batches(
    pieces: Iterator[MicroBatch | None],
    begin: int,
    batch_size: int,
    stop: int | None = None,
    sizes: Sizes | None = None,
    at_once: int = 1,
) -> Iterator[MicroBatch]:
    """The records of a stream from place begin on, gapless and in order, in batches.

    pieces: they follow one another from begin on; None: no more come at present, so nothing is kept waiting
    for a full batch. sizes: None: every record is one example. A batch has
    as many whole records as make batch_size examples at most, but at least one. The last batch is shorter
    where the stream, or stop (exclusive; None: the end of the stream), cuts it. The batches depend on the
    records alone, not on how they come in pieces. at_once: where every record is one example, up to so
    many whole batches that lie in one piece come as one, for MicroBatch.split_every(). A SourceError is raised after the batch of the records
    that were read before it.
    """
    if batch_size < 1 or begin < 0:
        raise ValueError(f"batch_size {batch_size} must be above 0 and begin {begin} at least 0")
    if stop is not None and begin >= stop:
        return
    parts: list[MicroBatch] = []
    room = batch_size
    try:
        for piece in pieces:
            if piece is None:
                if parts:
                    yield joined(parts)
                    parts, room = [], batch_size
                continue
            before = examples_before(piece, sizes)
            first, rest = piece.begin, piece
            at, last = 0, piece.end - first if stop is None else min(piece.end, stop) - first
            while at < last:
                upto = min(int(np.searchsorted(before, before[at] + room, "right")) - 1, last)
                if upto == at and not parts:
                    upto += 1
                if sizes is None and not parts:
                    upto = max(upto, at + batch_size * min(at_once, (last - at) // batch_size))
                room -= int(before[upto] - before[at])
                if first + upto < piece.end:
                    head, rest = rest.split_at(first + upto)
                else:
                    head = rest
                if upto > at:
                    parts.append(head)
                at = upto
                if room <= 0 or at < last or first + at == stop:
                    yield joined(parts)
                    parts, room = [], batch_size
            if first + at == stop:
                return
    except SourceError:
        if parts:
            yield joined(parts)
        raise
    finally:
        close_stream(pieces)
    if parts:
        yield joined(parts)


def batches_of_slates(
    pieces: Iterator[MicroBatch | None],
    size_at: Callable[[int], int],
    stop: int | None,
    sizes: Sizes | None = None,
) -> Iterator[MicroBatch]:
    """Yield batches of as many whole slates as fit, but at least one. Slates that overlap stay in one batch.

    pieces: they end between slates (worker.stream.slates). size_at: returns the most examples of a batch, by the place where it
    begins. stop: a slate that continues beyond it comes after it, unless the stream begins with it.
    """
    if stop == 0:
        return
    limit = sys.maxsize if stop is None else stop
    held: MicroBatch | None = None
    try:
        for piece in chain(pieces, [None]):
            if piece is not None:
                held = piece if held is None else joined([held, piece])
            if held is None:
                continue
            cuts = cuts_of(held)
            before, at = examples_before(held, sizes)[cuts - held.begin], 0
            last = int(np.searchsorted(cuts, limit, "right")) - 1
            while at < len(cuts) - 1:
                full = int(np.searchsorted(before, before[at] + size_at(held.begin), "right")) - 1
                if piece is not None and full == len(cuts) - 1 and held.end < limit:
                    break  # The next piece may add to this batch.
                upto = min(max(full, at + 1), last)
                if upto <= at and held.begin:
                    return
                at = max(upto, at + 1)
                head, held = held.split_at(int(cuts[at]))
                yield head
                if held.begin >= limit:
                    return
            held = held if held.begin < held.end else None
    except SourceError:
        if held is not None:
            yield held
        raise
    finally:
        close_stream(pieces)


def examples_before(piece: MicroBatch, sizes: Sizes | None) -> I64:
    """How many examples the first i records come to: int64[n + 1]. One without a row counts as one."""
    if sizes is None:
        return np.arange(piece.end - piece.begin + 1)
    each = np.ones(piece.end - piece.begin, np.int64)
    each[piece.places - piece.begin] = sizes(piece.columns)
    return np.append(0, np.cumsum(each))
