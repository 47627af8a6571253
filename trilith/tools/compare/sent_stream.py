"""Read a stream once for several processes, packing its batches into shared memory."""

from __future__ import annotations

import threading
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.clock import thread_cpu_s
from trilith.base.process_channel import SharedPayload
from trilith.ingest.record_sizes import CHUNK_BYTES
from trilith.ingest.sources.staged import StagedSource
from trilith.ingest.stream.closing import map_stream
from trilith.tools.compare.learner_messages import Batches
from trilith.tools.compare.packed_batches import pack_batch
from trilith.tools.compare.shared_batches import (
    MOST_AHEAD,
    MOST_AHEAD_BYTES,
    batch_bytes,
    buffered_batch_size,
)
from trilith.worker.stream.batching import batches_per_read
from trilith.worker.stream.reader import StreamRequest
from trilith.worker.stream.shared_stream import SharedStream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ingest.stream.source import Source
    from trilith.tools.compare.learner_messages import Opened
    from trilith.tools.compare.shared_batches import SharedTrialStream


def is_shareable_source(source: Source) -> bool:
    """Return whether one process can read the source for others.

    The source must be finite, must not delete old records, and must not switch from historical to live data.
    """
    return not (source.is_live or source.has_retention or isinstance(source, StagedSource))


class _SizedPayload(NamedTuple):
    """A message, and the size of the records from which it was made."""

    payload: SharedPayload
    size_bytes: float


class SentStream:
    """A stream of training batches that is read once and sent to `followers` processes."""

    def __init__(self, number: int, stream: SharedTrialStream, *, followers: int) -> None:
        self._number = number
        self._stream = stream
        self._open_lock = threading.Lock()
        # The request of the first process that opens the stream. It decides where the one read starts.
        self._opened: Opened | None = None
        batch_size = buffered_batch_size(stream.plan)
        self._batches_at_once = batches_per_read(batch_size)
        self._shared: SharedStream[_SizedPayload] = SharedStream(
            self._iter_shared_payloads(),
            followers=followers,
            most_ahead=MOST_AHEAD // (batch_size * self._batches_at_once),
            most_bytes=MOST_AHEAD_BYTES,
            size_of=attrgetter("size_bytes"),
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
        return map_stream(attrgetter("payload"), self._shared.iter_for_follower(follower, is_left))

    def remove_follower(self, follower: int) -> None:
        """Unregister a process, so that the others do not wait for it."""
        self._shared.remove_follower(follower)

    def _iter_shared_payloads(self) -> Iterator[_SizedPayload]:
        opened = self._opened
        assert opened is not None  # noqa: S101  # iter_for_follower() has set it
        plan = self._stream.plan
        columns = plan.train.metrics.columns
        served = plan.examples.features.served_value_columns
        request = StreamRequest(
            opened.partitions, opened.states, is_over=lambda: self._shared.is_finished
        )
        batches = self._stream.read(request)
        for group in iter_groups(batches, self._batches_at_once, batch_bytes):
            packed = [
                None if batch is None else pack_batch(batch, columns, served) for batch in group
            ]
            payload = SharedPayload(Batches(self._number, packed))
            yield _SizedPayload(payload, sum(map(batch_bytes, group)))


def iter_groups[T](
    items: Iterator[T], most: int, size_of: Callable[[T], float] = lambda _: 0
) -> Iterator[list[T]]:
    """Yield the items in lists of up to `most`, which end at CHUNK_BYTES. After an error, yield the earlier items first."""
    error: Exception | None = None
    has_ended = False
    while not has_ended:
        group: list[T] = []
        size_bytes = 0.0
        try:
            while len(group) < most and size_bytes < CHUNK_BYTES:
                group.append(next(items))
                size_bytes += size_of(group[-1])
        except StopIteration:
            has_ended = True
        except Exception as failure:  # noqa: BLE001  raised below
            error = failure
            has_ended = True
        if group:
            yield group
    if error is not None:
        raise error
