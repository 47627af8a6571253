"""A shard's training progress, such as its model version and the stream offsets that it has trained on."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import xxhash

from trilith.base.errors import SpecError, StaleGenerationError
from trilith.ps.block.block import Cursor
from trilith.ps.stream import is_next_batch

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.block.block import Block
    from trilith.ps.stream import Positions, Spans

_MICROSECONDS = 1_000_000
# Rows store their last-seen time in 32 bits, so the clock saturates instead of wrapping.
_LAST_SECOND = (1 << 32) - 1


@dataclass(slots=True)
class Progress:
    """A shard's training progress: its model version, fencing tokens, stream offsets and latest event time.

    generation: The fencing token of the shard's leader.
    follows: After a promotion, the model version that the first update builds on. Otherwise it is None.
    has_new_examples: Whether a batch has been applied to the version in progress.
    positions: The first offset of each partition that has not been applied. records: The sum of those offsets.
    owners: The fencing token of the worker that owns each partition.
    """

    generation: int
    epoch: int = 0
    follows: Cursor | None = None
    event_ts_us: int = 0
    has_new_examples: bool = False
    positions: Positions = field(default_factory=dict)
    records: int = 0
    owners: dict[str, int] = field(default_factory=dict)
    pushes_applied: int = 0
    pushes_repeated: int = 0
    examples: int = 0

    @property
    def cursor(self) -> Cursor:
        """The last model version that the shard finished or applied, with the leader's fencing token."""
        return Cursor(self.epoch, self.generation)

    def now_s(self, event_ts_us: int) -> int:
        """Return the latest event time seen, including `event_ts_us`, as seconds that fit in 32 bits."""
        return min(max(self.event_ts_us, event_ts_us) // _MICROSECONDS, _LAST_SECOND)

    def random_seed(self) -> int:
        """Return a random seed derived from the stream offsets, so that a replay makes the same draws."""
        return xxhash.xxh3_64_intdigest(b"%d" % self.records)

    def is_applied(self, spans: Spans, generation: int) -> bool:
        """Return True if a batch's stream offsets were already applied, and False if they come next.

        Raises PositionGapError in any other case, and StaleGenerationError if the sender has been replaced.
        """
        self.check_owner(spans, generation)
        return not is_next_batch(spans, self.positions)

    def check_owner(self, spans: Spans, generation: int) -> None:
        """Raise StaleGenerationError if a worker with a higher fencing token owns one of the partitions."""
        for span in spans:
            owner = self.owners.get(span.partition, generation)
            if generation < owner:
                raise StaleGenerationError(span.partition, owner, generation)

    def advance(self, spans: Spans, generation: int, event_ts_us: int) -> None:
        """Advance the stream offsets and the latest event time past a batch that has been applied."""
        for span in spans:
            self.owners[span.partition] = generation
            before = self.positions.get(span.partition, 0)
            self.positions[span.partition] = span.end
            self.records += span.end - before
        self.event_ts_us = max(self.event_ts_us, event_ts_us)
        self.has_new_examples |= bool(spans)
        self.pushes_applied += 1

    def fence(self, owners: Mapping[str, int]) -> None:
        for partition, generation in owners.items():
            self.owners[partition] = max(generation, self.owners.get(partition, generation))

    def begin_epoch(self, epoch: int | None) -> Cursor | None:
        """Advance the model version to `epoch`, or by one if that is None. Raises SpecError unless it increases.

        Returns the version that the new one builds on. None stands for the preceding epoch of the same generation.
        """
        before = self.cursor
        if epoch is not None and epoch <= before.epoch:
            raise SpecError(
                f"cannot publish model version {epoch}: it must be higher than version {before.epoch}"
            )
        self.epoch = before.epoch + 1 if epoch is None else epoch
        if self.follows is not None:
            return self.follows
        skips_versions = self.epoch > before.epoch + 1
        return before if skips_versions else None

    def update_from_block(self, block: Block) -> None:
        """Copy the training progress from a model update that the shard's leader published."""
        self.generation = block.generation
        self.epoch = block.epoch
        self.follows = None
        self.event_ts_us = block.event_ts_us
        self.has_new_examples = False
        self.positions = dict(block.positions)
        self.records = sum(self.positions.values())
        self.owners = dict(block.owners)
        self.pushes_applied = block.pushes_applied
        self.pushes_repeated = block.pushes_repeated
        self.examples = block.examples

    def promote(self, generation: int, epoch: int, follows: Cursor) -> None:
        """Record the shard's promotion to leader, with its new fencing token and model version."""
        self.generation = generation
        self.epoch = epoch
        self.follows = follows
