"""Read a stream once for several processes, packing its batches into shared memory."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, TypeVar

from trilith.base.clock import thread_cpu_s
from trilith.base.process_channel import SharedPayload
from trilith.ingest.sources.staged import StagedSource
from trilith.tools.compare.learner_messages import Batches
from trilith.tools.compare.packed_batches import pack_batch
from trilith.tools.compare.shared_batches import MOST_AHEAD, buffered_batch_size
from trilith.worker.stream.batching import batches_per_read
from trilith.worker.stream.reader import StreamRequest
from trilith.worker.stream.shared_stream import SharedStream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.ingest.stream.source import Source
    from trilith.tools.compare.learner_messages import Opened
    from trilith.tools.compare.shared_batches import SharedTrialStream

T = TypeVar("T")


def is_shareable_source(source: Source) -> bool:
    """Return whether one process can read the source for others.

    The source must be finite, must not delete old records, and must not switch from historical to live data.
    """
    return not (source.is_live or source.has_retention or isinstance(source, StagedSource))


class SentStream:
    """A stream of training batches that is read once and sent to `followers` processes."""

    def __init__(
        self, number: int, stream: SharedTrialStream, clock: Clock, *, followers: int
    ) -> None:
        self._number = number
        self._stream = stream
        self._clock = clock
        self._open_lock = threading.Lock()
        # The request of the first process that opens the stream. It decides where the one read starts.
        self._opened: Opened | None = None
        batch_size = buffered_batch_size(stream.plan)
        self._batches_at_once = batches_per_read(batch_size)
        self._shared: SharedStream[SharedPayload] = SharedStream(
            self._iter_shared_payloads(),
            followers=followers,
            most_ahead=MOST_AHEAD // (batch_size * self._batches_at_once),
            processor_s=thread_cpu_s,
        )

    @property
    def cpu_time_s(self) -> float:
        """CPU seconds spent on reading, preparing and packing."""
        return self._shared.spent_s

    def iter_for_follower(
        self, follower: int, opened: Opened, is_left: Callable[[], bool]
    ) -> Iterator[SharedPayload]:
        """Yield all messages for one process, and then raise the read error if there was one.

        `is_left` is polled while waiting, and returns True if the process needs no more messages.
        """
        with self._open_lock:
            self._opened = self._opened or opened
        return self._shared.iter_for_follower(follower, is_left)

    def remove_follower(self, follower: int) -> None:
        """Unregister a process, so that the others do not wait for it."""
        self._shared.remove_follower(follower)

    def _iter_shared_payloads(self) -> Iterator[SharedPayload]:
        opened = self._opened
        assert opened is not None  # noqa: S101  # iter_for_follower() has set it
        plan = self._stream.plan
        columns = plan.train.metrics.columns
        served = plan.examples.features.served_value_columns
        request = StreamRequest(
            opened.partitions, opened.states, is_over=lambda: self._shared.is_finished
        )
        for group in iter_groups(self._stream.read(self._clock, request), self._batches_at_once):
            packed = [
                None if batch is None else pack_batch(batch, columns, served) for batch in group
            ]
            yield SharedPayload(Batches(self._number, packed))


def iter_groups(items: Iterator[T], most: int) -> Iterator[list[T]]:
    """Yield the items in lists of up to `most`. If the iterator raises, yield the earlier items first."""
    error: Exception | None = None
    has_ended = False
    while not has_ended:
        group: list[T] = []
        try:
            while len(group) < most:
                group.append(next(items))
        except StopIteration:
            has_ended = True
        except Exception as failure:  # noqa: BLE001  raised below
            error = failure
            has_ended = True
        if group:
            yield group
    if error is not None:
        raise error
