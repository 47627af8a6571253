"""Experience replay, which mixes earlier examples into the stream so that the model forgets less.

Each partition is divided into blocks of consecutive records. A hash of the block's offset selects one range
of earlier records to replay, uniformly over all history. Replay is therefore deterministic and needs only one
extra read per block.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from xxhash import xxh3_64_intdigest

from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.stream.closing import map_stream
from trilith.model.assembly.assemble import concat_batches
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.model.batch import Batch
    from trilith.worker.stream.preparation import PreparedBatch

    # Returns the training examples of a span of records. Raises SourceError.
    ReadExamples = Callable[[Span], Batch]

logger = logging.getLogger(__name__)

# A block is as long as all earlier records, up to this limit, because rereading may scan whole files.
_LONGEST_BLOCK = 1 << 18
# The offset and the length of the first block. The next ones begin at 8,192, at 16,384, and so on.
_FIRST_BLOCK = 1 << 12
# Replayed examples are added once per *stride* of this many records. Otherwise a batch of 64 would get one or two, and
# concatenating those costs as much as thirty.
_STRIDE = 1 << 8
# With a larger share, a block would need more earlier records than there are.
_MOST_SHARE = 0.5
# A partition with fewer records has no replay.
FIRST_REPLAY = _FIRST_BLOCK + _STRIDE


@dataclass(frozen=True, slots=True)
class ReplaySpec:
    """The replay settings. `share` is the replayed fraction of all training examples, at most a half."""

    share: float

    def __post_init__(self) -> None:
        if not 0 < self.share <= _MOST_SHARE:
            raise SourceSpecError(
                f"the replay share is {self.share:g}; set it above 0 and up to {_MOST_SHARE:g}"
            )

    def replay_range(self, block: Span) -> Span:
        """Return the offset range of earlier records to replay while training on the range `block`."""
        # This solves count / (block length + count) = share. A block is no longer than its past, so the range fits.
        count = round((block.end - block.begin) * self.share / (1 - self.share))
        drawn = xxh3_64_intdigest(f"{block.partition}@{block.begin}".encode()) / 2**64
        begin = int(drawn * (block.begin - count + 1))
        return Span(block.partition, begin, begin + count)


def replay_block_span(partition: str, offset: int) -> Span | None:
    """Return the offset range around `offset` that shares one replay sample, or None near the start."""
    if offset < _FIRST_BLOCK:
        return None
    length = min(1 << (offset.bit_length() - 1), _LONGEST_BLOCK)
    begin = offset // length * length
    return Span(partition, begin, begin + length)


def with_replays(
    stream: Iterable[PreparedBatch], spec: ReplaySpec, read: ReadExamples
) -> Iterator[PreparedBatch]:
    """Yield the batches, appending replayed examples to some of them (PreparedBatch.replayed).

    Records that can no longer be read are not replayed, and a warning is logged.
    """
    return map_stream(_Replay(spec, read).append_to, stream)


class _Replay:
    """Appends replayed examples to batches, and caches those of each partition's current block."""

    def __init__(self, spec: ReplaySpec, read: ReadExamples) -> None:
        self._spec = spec
        self._read = read
        # By partition, the current block and the examples to replay during it, or None if they are unreadable.
        self._runs: dict[str, tuple[Span, Batch | None]] = {}

    def append_to(self, prepared: PreparedBatch) -> PreparedBatch:
        current = prepared.batch
        earlier = [batch for span in current.spans for batch in self._batches_for_span(span)]
        if not earlier or not current.size:
            return prepared
        batch = concat_batches([current, *earlier])
        prepared = replace(prepared, batch=batch, replayed=batch.size - current.size)
        return prepared.mark_already_trained(current.size)

    def _batches_for_span(self, span: Span) -> Iterator[Batch]:
        """Yield the earlier examples to replay along with the records in an offset range.

        A stride's examples go to the range that holds its last record, so they do not depend on the batch boundaries.
        """
        stride = span.begin // _STRIDE
        while stride < span.end // _STRIDE:
            block = replay_block_span(span.partition, stride * _STRIDE)
            if block is None:
                stride += 1
                continue

            end_stride = min(span.end, block.end) // _STRIDE
            examples = self._cached_replay_batch(block)
            if examples is not None:
                # Each stride of the block gets an equal share of its replayed examples.
                first_stride = block.begin // _STRIDE
                strides = (block.end - block.begin) // _STRIDE
                begin = examples.size * (stride - first_stride) // strides
                end = examples.size * (end_stride - first_stride) // strides
                if begin < end:
                    yield examples.slice(slice(begin, end), ())
            stride = end_stride

    def _cached_replay_batch(self, block: Span) -> Batch | None:
        cached_block, examples = self._runs.get(block.partition, (None, None))
        if cached_block != block:
            examples = self._read_replay_batch(block)
            self._runs[block.partition] = block, examples
        return examples

    def _read_replay_batch(self, block: Span) -> Batch | None:
        run = self._spec.replay_range(block)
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
