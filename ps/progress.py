"""How far a shard has come: everything in its state but parameters."""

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
# Rows keep the second they were last seen in 32 bits; the clock stops there rather than wrap.
_LAST_SECOND = (1 << 32) - 1


@dataclass(slots=True)
class Progress:
    """Epoch and generation, positions and who moved them, the event clock, counts of pushes.

    follows: where a reader must stand to apply the next block, if not at the epoch before it.
    ingest_us: of the oldest example since the last seal. records: of the stream that have been applied,
    the sum of the positions.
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
        """The last epoch sealed or applied."""
        return Cursor(self.epoch, self.generation)

    def now_s(self, event_ts_us: int) -> int:
        """The event clock once event_ts_us has been seen, in seconds as a row keeps them."""
        return min(max(self.event_ts_us, event_ts_us) // _MICROSECONDS, _LAST_SECOND)

    def is_applied(self, spans: Spans, generation: int) -> bool:
        """Whether the spans of a batch have been applied; False means that they come next.

        Raises StaleGenerationError where their sender has been replaced, PositionGapError where they
        neither all repeat what was applied nor all follow it.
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
        """Whether a span follows what was applied; False: it repeats it. Raises PositionGapError."""
        reached = self.positions.get(span.partition)
        if reached is None or span.begin == reached < span.end:
            return True
        if span.end <= reached:
            return False
        raise PositionGapError(span.partition, reached, span.begin, span.end)

    def advance(
        self, spans: Spans, generation: int, event_ts_us: int, ingest_us: int | None
    ) -> None:
        """Note that the spans of one batch have been applied."""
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
        """Number the epoch that is being cut; the cursor it follows, None where its number says so."""
        before = self.cursor
        if epoch is not None and epoch <= before.epoch:
            raise SpecError(f"epoch {epoch} cannot be sealed after epoch {before.epoch}")
        self.epoch = before.epoch + 1 if epoch is None else epoch
        return self.follows or (before if self.epoch > before.epoch + 1 else None)

    def follow(self, block: Block) -> None:
        """Stand where the block's writer stood."""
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
        """See Shard.promote, which has checked them."""
        self.generation = generation
        self.epoch = epoch
        self.follows = follows
