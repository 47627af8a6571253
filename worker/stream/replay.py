"""Replay: beside what is new, a share of what was learned before, so that a model which drifts along forgets less.

Which examples come again, and beside which records, is a function of the partition and its offsets alone. So
a record that is read again, after a failure or for a shard that lacks it, brings the same ones with it.

The records of a partition are divided into blocks. Those of a block bring one run of earlier records with them,
from a place that a hash of the block chooses among all that came before; so all of history is as likely, and a block
costs one look back.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from xxhash import xxh3_64_intdigest

from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.stream.events import close_stream
from trilith.model.assemble import concatenated
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.model.batch import Batch
    from trilith.worker.stream.preparation import Prepared

    # The examples of some records of a partition, ready to learn from. Raises SourceError.
    ReadExamples = Callable[[Span], Batch]

logger = logging.getLogger(__name__)

# A block is as long as all that came before it, up to this: looking back opens files, and may read through them.
_LONGEST_BLOCK = 1 << 18
_FIRST_BLOCK = 1 << 12
# Earlier examples come together, once for so many records: a batch of 64 would get one or two each time, and
# joining costs as much for them as for thirty.
_STRIDE = 1 << 8
_MOST = 0.5


@dataclass(frozen=True, slots=True)
class ReplaySpec:
    """share: of all that is learned from, how much was learned from before; up to a half."""

    share: float

    def __post_init__(self) -> None:
        if not 0 < self.share <= _MOST:
            raise SourceSpecError(
                f"found a share of {self.share:g} to replay; set it above 0 and up to {_MOST:g}"
            )

    def run_of(self, block: Span) -> Span:
        """The earlier records that come with those of a block."""
        count = round((block.end - block.begin) * self.share / (1 - self.share))
        drawn = xxh3_64_intdigest(f"{block.partition}@{block.begin}".encode()) / 2**64
        begin = int(drawn * (block.begin - count + 1))
        return Span(block.partition, begin, begin + count)


def block_of(partition: str, offset: int) -> Span | None:
    """The block of a record; None: too little came before it."""
    if offset < _FIRST_BLOCK:
        return None
    length = min(1 << (offset.bit_length() - 1), _LONGEST_BLOCK)
    begin = offset // length * length
    return Span(partition, begin, begin + length)


def with_replays(
    stream: Iterable[Prepared], spec: ReplaySpec, read: ReadExamples
) -> Iterator[Prepared]:
    """The batches of a stream, some with earlier examples behind their own: Prepared.replayed.

    What cannot be read any more is not replayed, and a warning says so.
    """
    replay = _Replay(spec, read)
    try:
        for prepared in stream:
            earlier = [one for span in prepared.batch.spans for one in replay.beside(span)]
            if not earlier or not prepared.batch.size:
                yield prepared
                continue
            batch = concatenated([prepared.batch, *earlier])
            count = batch.size - prepared.batch.size
            yield replace(prepared, batch=batch, replayed=count)
    finally:
        close_stream(stream)


class _Replay:
    """The runs of the blocks that partitions are in."""

    def __init__(self, spec: ReplaySpec, read: ReadExamples) -> None:
        self._spec = spec
        self._read = read
        self._runs: dict[str, tuple[Span, Batch | None]] = {}

    def beside(self, span: Span) -> Iterator[Batch]:
        """Earlier examples that come with these records: with every _STRIDE-th of them some."""
        at = span.begin // _STRIDE
        while at < span.end // _STRIDE:
            block = block_of(span.partition, at * _STRIDE)
            if block is None:
                at += 1
                continue
            first = block.begin // _STRIDE
            last = min(span.end, block.end) // _STRIDE
            run, strides = self._run_of(block), (block.end - block.begin) // _STRIDE
            if run is not None:
                rows = slice(
                    run.size * (at - first) // strides, run.size * (last - first) // strides
                )
                if rows.start < rows.stop:
                    yield run.part(rows, ())
            at = last

    def _run_of(self, block: Span) -> Batch | None:
        known = self._runs.get(block.partition)
        if known is None or known[0] != block:
            known = self._runs[block.partition] = block, self._read_run(block)
        return known[1]

    def _read_run(self, block: Span) -> Batch | None:
        run = self._spec.run_of(block)
        try:
            return self._read(run)
        except SourceError as error:
            logger.warning(
                "records %s to %s of %s cannot be replayed: %s",
                f"{run.begin:,}",
                f"{run.end:,}",
                run.partition,
                error,
            )
            return None
