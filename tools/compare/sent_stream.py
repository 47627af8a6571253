"""One reading of a stream for several processes: its batches are packed once, into memory that each of them maps."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, TypeVar

from trilith.base.clock import thread_processor_s
from trilith.base.process_channel import Parcel
from trilith.ingest.stream.events import live, retained
from trilith.tools.compare.learner_messages import Batches
from trilith.tools.compare.packed_batches import pack
from trilith.tools.compare.shared_batches import MOST_AHEAD
from trilith.worker.stream.batching import batches_at_once
from trilith.worker.stream.shared_stream import SharedStream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.ingest.stream.events import Source
    from trilith.tools.compare.learner_messages import Opened
    from trilith.tools.compare.shared_batches import StreamOfSeveral

T = TypeVar("T")


def can_be_sent(source: Source) -> bool:
    """Whether one process can read the source for others: no partitions are added, and no records kept for who reads."""
    return live(source) is None and retained(source) is None


class SentStream:
    """The messages with its batches (learner_messages.Batches). number: of the stream. followers: processes."""

    def __init__(
        self, number: int, stream: StreamOfSeveral, clock: Clock, *, followers: int
    ) -> None:
        self._number, self._stream, self._clock = number, stream, clock
        self._opening = threading.Lock()
        self._opened: Opened | None = None
        batch_size = stream.plan.train.batch_size
        self._at_once = batches_at_once(batch_size)
        self._shared: SharedStream[Parcel] = SharedStream(
            self._parcels(),
            followers=followers,
            most_ahead=MOST_AHEAD // (batch_size * self._at_once),
            processor_s=thread_processor_s,
        )

    @property
    def spent_s(self) -> float:
        """Seconds of processor that reading, preparing and packing have taken."""
        return self._shared.spent_s

    def follow(
        self, follower: int, opened: Opened, is_left: Callable[[], bool]
    ) -> Iterator[Parcel]:
        """All messages, for one process. is_left: asked while it waits, whether it wants no more.

        Raises what reading has raised, after all that came before.
        """
        with self._opening:
            self._opened = self._opened or opened
        return self._shared.follow(follower, is_left)

    def leave(self, follower: int) -> None:
        """This process wants no more; the others do not wait for it."""
        self._shared.leave(follower)

    def _parcels(self) -> Iterator[Parcel]:
        opened = self._opened
        assert opened is not None  # noqa: S101  # follow() has set it
        plan = self._stream.plan
        columns, served = plan.train.metrics.columns, plan.examples.features.served_columns
        batches = self._stream.read(
            self._clock, opened.partitions, opened.standings, lambda: self._shared.is_over
        )
        for group in grouped(batches, self._at_once):
            packed = [None if one is None else pack(one, columns, served) for one in group]
            yield Parcel(Batches(self._number, packed))


def grouped(items: Iterator[T], most: int) -> Iterator[list[T]]:
    """The items in lists of so many. Where one cannot be made, those before it come first, then the error."""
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
            error, has_ended = failure, True
        if group:
            yield group
    if error is not None:
        raise error
