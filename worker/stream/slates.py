"""Group a stream's records into slates, and find the batch boundaries that split no slate (docs/design/sources.md#slates)."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import CHUNK_BYTES
from trilith.ingest.stream.closing import close_stream
from trilith.model.features.slates import SLATE_REACH, slate_starts
from trilith.worker.stream.micro_batch import concat_micro_batches, cumulative_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    import pyarrow as pa

    from trilith.base.arrays import I64, U64
    from trilith.model.features.slates import InferredSlates
    from trilith.worker.stream.micro_batch import MicroBatch

    # Returns a key for each record; see model.features.slates.slate_keys.
    SlateKeys = Callable[[pa.RecordBatch], U64]

logger = logging.getLogger(__name__)

# A slate is held and trained on as a whole, so it is cut at this training size. Only records above 64 KiB can reach it
# within SLATE_REACH records.
_SLATE_BYTES = 4 * CHUNK_BYTES


def identify_slates(
    pieces: Iterator[MicroBatch | None], keys_of: SlateKeys, inferred: InferredSlates | None = None
) -> Iterator[MicroBatch | None]:
    """Yield the same records with their slates identified, in chunks that do not split any slate.

    None in `pieces` means that a live stream is idle. It ends all open slates, so that no record is held back.

    inferred: If set, records with equal keys form one slate only if they are close together.
    """
    held: MicroBatch | None = None
    # cache() makes the warning appear only once. Inferred slates get none, because they overlap in any busy log, and
    # the job has no setting to correct.
    on_split = (lambda: None) if inferred else cache(_warn_of_split_slates)
    complete = partial(_yield_complete_slates, keys_of, inferred, on_split)

    try:
        for piece in pieces:
            if piece is not None:
                held = piece if held is None else concat_micro_batches([held, piece])
            if held is not None:
                held = yield from complete(held, flush=piece is None)
            if piece is None:
                yield None
    except SourceError:
        if held is not None:
            yield from complete(held, flush=True)
        raise
    finally:
        close_stream(pieces)

    if held is not None:
        yield from complete(held, flush=True)


def slate_boundaries(piece: MicroBatch) -> I64:
    """Return the ascending stream positions, including both ends, that do not fall inside a slate."""
    places = np.arange(piece.begin, piece.end + 1)
    if piece.slates is None:
        return places

    # A position is a boundary if no record at or after it belongs to a slate that starts before it.
    starts = places.copy()
    starts[piece.places - piece.begin] = piece.slates
    earliest_start_from_here = np.minimum.accumulate(starts[::-1])[::-1]
    cuts: I64 = places[earliest_start_from_here == places]
    return cuts


def _yield_complete_slates(
    keys_of: SlateKeys,
    inferred: InferredSlates | None,
    on_split: Callable[[], None],
    held: MicroBatch,
    *,
    flush: bool,
) -> Generator[MicroBatch, None, MicroBatch | None]:
    """Yield the buffered records whose slates are complete, and return the remaining records."""
    # A record joins a slate only within SLATE_REACH of the slate's previous record. So a slate that ends before
    # `settled_end` can get no more records.
    sizes = _Sizes(held.begin, cumulative_bytes(held, CHUNK_BYTES))
    settled_end = held.end if flush else max(held.end - SLATE_REACH, sizes.start_of_last_bytes())
    keys = keys_of(held.columns) if held.begin < settled_end else np.empty(0, np.uint64)
    while held.begin < settled_end:
        if inferred:
            starts = inferred.starts(keys, held.places, times_us=held.event_ts_us)
        else:
            starts = slate_starts(keys, held.places)
        with_slates = replace(held, slates=starts)
        cuts = slate_boundaries(with_slates)

        # A huge slate or overlapping ones may leave no boundary for a long stretch. Cut such a stretch at its limit.
        limits = sizes.stretch_limits(cuts[:-1])
        too_long = np.flatnonzero((cuts[1:] > limits) & (limits <= settled_end))
        if len(too_long):
            on_split()
            first = too_long[0]
            end = _forced_cut(with_slates, begin=int(cuts[first]), limit=int(limits[first]))
        else:  # end at the last boundary that is settled
            end = int(cuts[np.searchsorted(cuts, settled_end, "right") - 1])
        if end == held.begin:
            break

        head, rest = with_slates.split_at(end)
        yield head
        held = replace(rest, slates=None)  # the slates of the rest are identified again
        keys = keys[len(head.places) :]
    return held if held.begin < held.end else None


class _Sizes(NamedTuple):
    """The cumulative sizes of the records from the position `begin` on. `before` is None if they are all small."""

    begin: int
    before: I64 | None

    def start_of_last_bytes(self) -> int:
        """Return the position from which the records take at most CHUNK_BYTES. Long records reach back only that far."""
        if self.before is None:
            return self.begin
        return self.begin + int(self.before.searchsorted(self.before[-1] - CHUNK_BYTES))

    def stretch_limits(self, starts: I64) -> I64:
        """Return the position by which a stretch from each start must end. A stretch has at least one record."""
        limits = starts + SLATE_REACH
        if self.before is None or self.before[-1] <= _SLATE_BYTES:
            return limits
        most_bytes = self.before[starts - self.begin] + _SLATE_BYTES
        fitting_ends = self.begin + self.before.searchsorted(most_bytes, "right") - 1
        return np.clip(fitting_ends, starts + 1, limits)


def _forced_cut(records: MicroBatch, begin: int, limit: int) -> int:
    """Return where to cut a stretch that starts at `begin`, and has no boundary up to `limit`.

    Ignoring the later records can leave boundaries within that reach. The first one is the cut. With a later cut, a
    batch could end at that boundary, and a stream that resumed there would get other batches.
    """
    within_reach, _ = records.split_at(limit)
    cuts = slate_boundaries(within_reach)
    return int(cuts[cuts > begin][0])


def _warn_of_split_slates() -> None:
    logger.warning(
        "slates overlap without a break for more than %s records or %d MiB, so some are trained on in parts, and "
        "metrics may be too good. Sort the log so that the records of a slate are adjacent, and check that "
        "train.metrics.impression identifies one request, not a user or a session",
        f"{SLATE_REACH:,}",
        _SLATE_BYTES >> 20,
    )
