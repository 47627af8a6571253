"""The interface through which a worker keeps pace with the other workers. worker.pacing implements it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.arrays import I64
    from trilith.ps.client import RoutingClient
    from trilith.worker.stream.batching import DensityLimit, OffsetSizes
    from trilith.worker.stream.micro_batch import MicroBatch

    # Returns the batch size limit, given the number of records that precede the batch.
    SizeAt = Callable[[int], int]
    # Trains with a client, and returns whether the stream has ended.
    Train = Callable[[RoutingClient], bool]
    # Returns a true value if training must stop. Only the training thread may call it.
    IsInterrupted = Callable[[], object]

# How far a batch has progressed. "prepared" means that the reader has built it, "read" that its steps have read their
# state, and "acknowledged" that all shards have applied its push.
BatchStage = Literal["prepared", "read", "acknowledged"]


class BatchingRules(NamedTuple):
    """The rules for splitting one pass over a stream into batches.

    times: Returns each row's event time in microseconds.
    size_at: Returns the maximum size of the batch that starts at a stream position.
    sizes: How many examples each offset counts as, or None if each counts as one.
    density: The rule that keeps the batches of a sparse stream small, if any.
    """

    times: Callable[[MicroBatch], I64]
    size_at: SizeAt
    sizes: OffsetSizes | None
    density: DensityLimit | None
    pass_number: int


@dataclass(eq=False)
class Pacing:
    """Keeps a worker in step with the other workers. This base class is for a worker that waits for nobody.

    share: The fraction of the job's records that this worker trains on.
    shares_partitions: Whether other workers train on the same partitions.
    """

    share: float = 1.0
    shares_partitions: bool = False

    # Whether cut() decides where batches end. If so, cut() blocks until training and the other workers catch up.
    cuts_batches = False
    # Whether select() leaves some batches to other workers, which must all cut the same batches.
    skips_batches = False
    # Whether each piece from cut() must remain one batch. A second one would read its state after the others have pushed.
    is_strict = False

    def run(self, client: RoutingClient, train: Train, _interruption: IsInterrupted, /) -> bool:
        """Call `train` with the client that must send the pushes. Return whether the stream has ended."""
        return train(client)

    def for_catching_up(self) -> Pacing:
        """Return the pacing to use while resending records to lagging shards. It never waits for other workers."""
        return Pacing(self.share, self.shares_partitions)

    def batch_sizes(self, size_at: SizeAt, first: int, /) -> SizeAt | None:
        """Return the function that gives this worker's batch sizes, or None to use the job's function `size_at`.

        first: The number of records that all workers had trained on when the stream was opened.
        """

    def cut(
        self, pieces: Iterator[MicroBatch | None], _rules: BatchingRules, /
    ) -> Iterator[MicroBatch | None]:
        """Yield the merged records once this worker may read them. None marks the end of a batch."""
        return pieces

    def select(self, batches: Iterator[MicroBatch]) -> Iterator[MicroBatch]:
        """Yield the batches that this worker trains on."""
        return batches

    @property
    def is_behind(self) -> bool:
        """Whether this worker lags so far that the shards' state may include events later than its batches."""
        return False

    @property
    def expects_batch(self) -> bool:
        """Whether cut() has released a batch that has not reached the stage "read"."""
        return False

    def may_push(self) -> bool:
        """Return whether the next batch may be pushed, after briefly waiting for the other workers.

        Each result of True permits one more batch, which must have reached the stage "read".
        """
        return True

    def advance(self, stage: BatchStage) -> None:
        """Report that one more batch has reached a stage."""

    def keep_alive(self) -> None:
        """Make the other workers keep waiting for this one, which has not begun to train yet."""

    def report_finished(self) -> None:
        """Report that this worker has no more records for now, so that other workers do not wait for it."""


ALONE = Pacing()
