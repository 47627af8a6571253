"""Read and prepare a job's data once for several models that train on the same examples."""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.clock import thread_cpu_s
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import CHUNK_BYTES
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.source import Source
from trilith.job.opening.removals import source_removals
from trilith.job.opening.stream import open_stream
from trilith.model.features.lookup import LookupBuilder
from trilith.worker.stream.batching import batches_per_read
from trilith.worker.stream.reader import StreamRequest
from trilith.worker.stream.shared_stream import SharedStream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.ingest.stream.events import EventChunk
    from trilith.job.plan import Plan
    from trilith.ps.stream import Positions
    from trilith.worker.batch_loop import Passes
    from trilith.worker.stream.preparation import PreparedBatch

    # Yields the requested batches of all passes, with None after each pass.
    Read = Callable[[StreamRequest], Iterator[PreparedBatch | None]]

# How many examples one model may be ahead of another. The examples in between stay in memory.
MOST_AHEAD = 1 << 16
# The same limit for the bytes of long records.
MOST_AHEAD_BYTES = 2 * CHUNK_BYTES


def batch_bytes(prepared: PreparedBatch | None) -> float:
    """Estimate the memory of a shared batch, or of the None that ends a pass."""
    return 0 if prepared is None else prepared.records.size_bytes


def buffered_batch_size(plan: Plan) -> int:
    """Return the batch size with which to convert MOST_AHEAD to a number of batches.

    The batches of large layers grow early, so their full size counts. Other models keep small batches for much longer,
    and a short buffer would slow them down.
    """
    train = plan.train
    matures = train.growth is not None and train.growth.mature_size is not None
    return train.full_batch_size if matures else train.batch_size


@dataclass(frozen=True, slots=True)
class SharedTrialStream:
    """A data stream shared by the models of a comparison.

    with_lookups: Whether to also compute each batch's distinct feature IDs once, instead of once per model.
    """

    plan: Plan
    with_lookups: bool

    def read(self, request: StreamRequest) -> Iterator[PreparedBatch | None]:
        removals = source_removals(self.plan, self.plan.source)
        request = replace(request, skips=removals.skips.ranges, deletions=removals.deletions)
        lookups = LookupBuilder(self.plan.examples.features.layout.tables)
        for _, batches in open_stream(self.plan, request):
            for prepared in batches:
                if self.with_lookups:
                    yield prepared.with_lookups(lookups.build(prepared.batch))
                else:
                    yield prepared
            yield None


class PlaceholderSource(Source):
    """A placeholder for a source that another process reads. It only lists the partitions."""

    def __init__(self, partitions: Sequence[str]) -> None:
        self._partitions = partitions

    def partitions(self) -> Sequence[str]:
        return self._partitions

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Always raise SourceError."""
        raise SourceError(
            partition,
            begin,
            "another process reads this source, and only once; add --processes 1 to allow reading it "
            "again",
        )


class SharedBatches:
    """The batches of one stream, which several workers consume at their own pace.

    Only one read from start to end is shared. A worker that rewinds, as after a shard failure, reads alone.
    """

    def __init__(self, plan: Plan, read: Read, *, followers: int, at_work: int | None) -> None:
        """Share the batches among `followers` workers, of which at most `at_work` (None: all) train at once."""
        self._plan = plan
        self._read = read
        self._open_lock = threading.Lock()
        self._partitions: Sequence[str] | None = None
        self._states: Sequence[Positions] = ()
        batch_size = buffered_batch_size(plan)
        at_once = batches_per_read(batch_size)
        # None marks the end of a pass.
        self._shared: SharedStream[PreparedBatch | None] = SharedStream(
            self._read_batches(),
            followers=followers,
            most_ahead=MOST_AHEAD // batch_size,
            most_bytes=MOST_AHEAD_BYTES,
            size_of=batch_bytes,
            at_once=at_once,
            at_work=at_work,
            processor_s=thread_cpu_s,
        )

    @property
    def cpu_time_s(self) -> float:
        """CPU seconds spent on reading and preparing, for all models together."""
        return self._shared.spent_s

    def remove_follower(self, follower: int) -> None:
        """Unregister a worker, so that the others do not wait for it."""
        self._shared.remove_follower(follower)

    def open_stream(self, follower: int, request: StreamRequest) -> Passes:
        """Open the stream for one worker."""
        has_begun = any(offset for state in request.states for offset in state.values())
        with self._open_lock:
            if self._partitions is None:
                self._partitions = request.partitions
                self._states = request.states

        # The shared read has every record of the first request's partitions, and each worker can follow it only once.
        # A worker that has offsets already, or that wants only some of the records, opens its own stream.
        is_partial = has_begun or request.skips or request.only_uneven
        is_shared = not (is_partial or self._shared.has_started(follower))
        if is_shared and list(request.partitions) == list(self._partitions):
            return self._iter_passes(follower, request.is_over)
        self._shared.remove_follower(follower)
        return open_stream(self._plan, request)

    def _iter_passes(self, follower: int, is_over: Callable[[], bool]) -> Passes:
        batches = self._shared.iter_for_follower(follower, is_over)
        for number in range(self._plan.train.passes):
            yield number, _until_end_of_pass(batches)

    def _read_batches(self) -> Iterator[PreparedBatch | None]:
        yield from self._read(
            StreamRequest(
                self._partitions or (), self._states, is_over=lambda: self._shared.is_finished
            )
        )


def _until_end_of_pass(batches: Iterator[PreparedBatch | None]) -> Iterator[PreparedBatch]:
    try:
        for prepared in batches:
            if prepared is None:
                return
            yield prepared
    except GeneratorExit:
        close_stream(batches)
        raise
