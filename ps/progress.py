"""A shard's training progress, which is all of its state except the parameters."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.errors import PositionGapError, SpecError, StaleGenerationError
from trilith.ps.block.block import Cursor

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.block.block import Block
    from trilith.ps.stream import Positions, Span, Spans

_MICROSECONDS = 1_000_000
# Rows store their last-seen time in 32 bits, so the clock saturates instead of wrapping.
_LAST_SECOND = (1 << 32) - 1


@dataclass(slots=True)
class Progress:
    """A shard's sync epoch, generation, stream offsets, partition owners, event clock and push counts.

    follows: The cursor that the next block of changes builds on, if that is not the preceding sync epoch.
    ingest_us: When the oldest example of the current sync epoch was read. records: The sum of the offsets.
    """

    generation: int
    epoch: int = 0
    follows: Cursor | None = None
    event_ts_us: int = 0
    ingest_us: int | None = None
    positions: Positions = field(default_factory=dict)
    records: int = 0
    owners: dict[str, int] = field(default_factory=dict)
    pushes_applied: int = 0
    pushes_repeated: int = 0

    @property
    def cursor(self) -> Cursor:
        """The number and generation of the last sync epoch that the shard finished or applied."""
        return Cursor(self.epoch, self.generation)

    def now_s(self, event_ts_us: int) -> int:
        """Return the event clock after seeing event_ts_us, in the 32-bit seconds that rows store."""
        return min(max(self.event_ts_us, event_ts_us) // _MICROSECONDS, _LAST_SECOND)

    def is_applied(self, spans: Spans, generation: int) -> bool:
        """Return True if a batch's stream offsets were already applied, and False if they come next.

        Raises PositionGapError in any other case, and StaleGenerationError if the sender has been replaced.
        """
        for span in spans:
            owner = self.owners.get(span.partition, generation)
            if generation < owner:
                raise StaleGenerationError(span.partition, owner, generation)
        is_next = [self._is_next(span) for span in spans]
        if any(is_next) and not all(is_next):
            repeated = spans[is_next.index(False)]
            raise PositionGapError(
                repeated.partition,
                self.positions.get(repeated.partition, 0),
                repeated.begin,
                repeated.end,
            )
        return not any(is_next)

    def _is_next(self, span: Span) -> bool:
        """Return True if an offset range comes next, False if it was applied, or raise on a gap."""
        reached = self.positions.get(span.partition)
        if reached is None or span.begin == reached < span.end:
            return True
        if span.end <= reached:
            return False
        raise PositionGapError(span.partition, reached, span.begin, span.end)

    def advance(
        self, spans: Spans, generation: int, event_ts_us: int, ingest_us: int | None
    ) -> None:
        """Advance the stream offsets and the event clock past a batch that has been applied."""
        for span in spans:
            self.owners[span.partition] = generation
            before = self.positions.get(span.partition, 0)
            self.positions[span.partition] = span.end
            self.records += span.end - before
        self.event_ts_us = max(self.event_ts_us, event_ts_us)
        known = [at for at in (self.ingest_us, ingest_us) if at is not None]
        self.ingest_us = min(known, default=None)
        self.pushes_applied += 1

    def fence(self, owners: Mapping[str, int]) -> None:
        for partition, generation in owners.items():
            self.owners[partition] = max(generation, self.owners.get(partition, generation))

    def begin_epoch(self, epoch: int | None) -> Cursor | None:
        """Advance the sync epoch number. Return the preceding cursor, or None if the epochs are consecutive."""
        before = self.cursor
        if epoch is not None and epoch <= before.epoch:
            raise SpecError(f"epoch {epoch} cannot be sealed after epoch {before.epoch}")
        self.epoch = before.epoch + 1 if epoch is None else epoch
        return self.follows or (before if self.epoch > before.epoch + 1 else None)

    def follow(self, block: Block) -> None:
        """Copy the training progress that is recorded in a block of changes from the shard's leader."""
        self.generation = block.generation
        self.epoch = block.epoch
        self.follows = None
        self.event_ts_us = block.event_ts_us
        self.ingest_us = None
        self.positions = dict(block.positions)
        self.records = sum(self.positions.values())
        self.owners = dict(block.owners)
        self.pushes_applied = block.pushes_applied
        self.pushes_repeated = block.pushes_repeated

    def promote(self, generation: int, epoch: int, follows: Cursor) -> None:
        """Adopt a new generation. Shard.promote has validated the arguments."""
        self.generation = generation
        self.epoch = epoch
        self.follows = follows
