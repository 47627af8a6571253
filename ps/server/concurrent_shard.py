"""The shard that a shard server holds, for many threads: calls take turns, epochs are gathered between them."""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, TypeVar

from trilith.base.errors import ForeignBlockError, NotLeadingError, SpecError
from trilith.ps.block.log import BlockLog
from trilith.ps.server.alignment import SharedAligner
from trilith.ps.server.fair_lock import FairLock
from trilith.ps.server.uncommitted import SealedBlock, UncommittedBlocks
from trilith.ps.status import ShardStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.base.clock import Clock
    from trilith.ps.alignment import Report, Window
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.messages import ExamplePush, Pulled, Push, PushReceipt
    from trilith.ps.shard import Shard
    from trilith.ps.stream import Positions
    from trilith.ps.weights import ShardWeights

T = TypeVar("T")

# Rows copied out in one turn: a few milliseconds.
_GATHER_ROWS = 32_768
# What the turn that cuts an epoch copies out at once: some ten milliseconds. Whoever learns next would else copy the rows
# that it meets, at several times the cost. Benchmark: benchmarks.staleness, sync_cost.
_FIRST_TURN_BYTES = 32 << 20
# Beside its floats, a row costs as much as a cache line and its key.
_ROW_BYTES, _FLOAT_BYTES = 76, 4
_ALL_ROWS = 1 << 62
# While a longer call has the shard, glance() returns how it stood before.
_GLANCE_S = 0.02
# Among the owners of partitions, the generation of the latest rollback. So it reaches standbys with the rollback's block.
_ROLLBACK = "@rollback"


@dataclass(frozen=True, slots=True)
class ShardGlance:
    """How the shard stood a moment ago."""

    cursor: Cursor
    positions: Positions
    status: ShardStatus
    rolled_back_at: int


@dataclass(frozen=True, slots=True)
class ShardServerLimits:
    """How much a shard server keeps of what was sealed: for readers that are behind, and for the store.

    has_readers, has_store: where there are none, nothing is kept for them.
    """

    log_bytes: int = 256 << 20
    log_blocks: int = 600
    unsaved_bytes: int = 256 << 20
    unsaved_blocks: int = 64
    has_readers: bool = True
    has_store: bool = True


class ConcurrentShard:
    """One shard of so many, its block log, and its unsaved blocks. Safe to use from many threads.

    where: for messages. The shard is this object's own from here on.
    """

    def __init__(self, where: str, shard: Shard, shards: int, limits: ShardServerLimits) -> None:
        self.spec = shard.spec
        self.shards = shards
        self.log = BlockLog(limits.log_bytes, limits.log_blocks)
        begin = SealedBlock(shard.standing(), _rows(shard))
        self.uncommitted = UncommittedBlocks(begin, limits.unsaved_bytes, limits.unsaved_blocks)
        self.saving = threading.Lock()
        self._where = where
        self._limits = limits
        self._shard = shard
        self._lock = FairLock()
        self._sealing = threading.Lock()
        self._is_leading = False
        self._aligner = SharedAligner()
        # What it learned since its last block is in no other copy.
        self._has_led = False
        # The highest epoch number that the current coordinator has used. The shard's own can be higher.
        self._requested_epoch = 0
        # Of the epoch that was cut last: the rows alive then, and its block until it is handed on.
        self._cut_rows: dict[str, int] = {}
        self._gathered: Block | None = None
        # Where a reader may wait for the first block.
        self._before_log = {begin.block.cursor}
        self._glance = _glance(shard, self._aligner)
        floats = max((one.width + one.state_width for one in self.spec.tables), default=0)
        self._first_turn_rows = _FIRST_TURN_BYTES // (_ROW_BYTES + _FLOAT_BYTES * floats)

    @property
    def generation(self) -> int:
        """At which it leads, or the last that it followed."""
        return self._shard.cursor.generation

    @property
    def is_leading(self) -> bool:
        """Whether it learns here."""
        return self._is_leading

    @property
    def has_led(self) -> bool:
        """Whether it ever learned here, so that it may have what no block has."""
        return self._has_led

    @property
    def number(self) -> int:
        return self.spec.shard

    def glance(self) -> ShardGlance:
        """How it stands; where that takes a while, how it stood last."""
        if self._lock.acquire(_GLANCE_S):
            try:
                self._glance = _glance(self._shard, self._aligner)
            finally:
                self._lock.release()
        return self._glance

    def pull(self, fids: Mapping[str, U64], *, dense: bool) -> Pulled:
        """Raises NotLeadingError, and what Shard.pull raises."""
        with self._lock:
            self._must_lead("a pull")
            return self._shard.begin_pull(fids, dense=dense).result()

    def push(self, push: Push) -> PushReceipt:
        """Raises NotLeadingError, and what Shard.push raises."""
        with self._lock:
            self._must_lead("a push")
            return self._shard.push(push)

    def learn_examples(self, examples: ExamplePush) -> F32 | None:
        """Raises NotLeadingError, and what Shard.learn_examples raises."""
        with self._lock:
            self._must_lead("learning by example")
            return self._shard.learn_examples(examples)

    def weights(self, most_rows: int) -> ShardWeights | None:
        """Others wait meanwhile. Raises NotLeadingError."""
        with self._lock:
            self._must_lead("a copy of its weights")
            return self._shard.weights(most_rows)

    def positions(self) -> Positions:
        """Raises NotLeadingError."""
        with self._lock:
            self._must_lead("its positions")
            return self._shard.positions()

    def align(self, report: Report, wait_s: float, clock: Clock) -> Window | None:
        """See SharedAligner.report. Pulls and pushes do not wait for it."""
        return self._aligner.report(report, wait_s, clock, self._shard.trained)

    def fence(self, owners: Mapping[str, int]) -> None:
        """Raises NotLeadingError."""
        with self._lock:
            self._must_lead("a fence")
            self._shard.fence(owners)

    def base(self, sealed_us: int) -> Block:
        """The whole state, from which a reader goes on with the next block; others wait meanwhile.

        What was learned since the last epoch is in it, and comes again with the next.
        """
        with self._sealing:
            self._finish()
            with self._lock:
                base = self._shard.export(sealed_us)
                # Having been promoted, it numbers epochs on from where no reader can stand yet.
                at = self.uncommitted.end
                return replace(base, epoch=at.epoch, generation=at.generation)

    def read(
        self, after: Cursor, wait_s: float, unless: Callable[[], bool] | None = None
    ) -> list[Block]:
        """Blocks that follow a cursor, in order; none where none came within wait_s, or `unless` holds.

        Raises BlockGapError, ForeignBlockError: start again from a base. A reader that is ahead of a
        restored shard waits instead: a base is of no use to it before the next epoch.
        """
        at = self.uncommitted.end
        is_ahead = after.generation == at.generation and after.epoch > at.epoch
        if self.log.size_bytes == 0 and after not in self._before_log and not is_ahead:
            raise ForeignBlockError(
                f"shard {self.number} is at epoch {at.epoch} of generation {at.generation}, the cursor "
                f"at {after.epoch} of {after.generation}; start again from a base block"
            )
        self.log.wait_for(after, wait_s, unless)
        return self.log.read(after)

    def digest(self) -> str:
        """Others wait meanwhile."""
        with self._lock:
            return self._shard.digest()

    def cut(self, epoch: int | None, sealed_us: int, gather_rows: int = 0) -> None:
        """Begin to seal: what is pushed from now on is in the next epoch. epoch: its number; None: the next.

        gather_rows: to copy out in the same turn. Raises NotLeadingError.
        """
        with self._sealing:
            self._finish()
            with self._lock:
                self._must_lead("an epoch")
                if epoch is not None and epoch <= self._requested_epoch:
                    return
                self._cut_rows = _rows(self._shard)
                number = max(epoch or 0, self._shard.cursor.epoch + 1)
                self._shard.begin_seal(sealed_us, number)  # 1
                self._requested_epoch = epoch or self._requested_epoch
                if gather_rows:
                    self._gathered = self._shard.gather(gather_rows)

    def seal(self, epoch: int | None, sealed_us: int) -> Cursor:
        """End the current epoch as this one (None: the next), with turns of others between:

        1. cut it
        2. copy its rows out, piece by piece
        3. hold it for the store
        4. hand it to readers: whatever they have can be saved

        A repeated or late request has no effect. If the shard has used the number by itself (ps.server.unattended), it takes
        the next one, because the caller needs all that was pushed until now. An epoch that an error left behind is
        finished first. Returns the newest sealed cursor. Raises NotLeadingError.
        """
        self.cut(epoch, sealed_us, self._first_turn_rows)
        with self._sealing:
            self._finish()
            for table in self.spec.tables:
                self._shard.table(table.name).prepare_seal()
        self.thin_out()
        return self.uncommitted.end

    def follow(self, block: Block, still: Callable[[], bool]) -> bool:
        """Apply a leader's block, unless `still` denies that it is to be followed; False where it was
        applied before, or is not to be. Raises what Shard.apply raises.
        """
        with self._lock:
            if not still() or not self._shard.apply(block):
                return False
            self._hand_on(block, _rows(self._shard))
        return True

    def lead(self, generation: int, epoch: int, follows: Cursor | None) -> None:
        """Learn from now on: see ShardPort.lead. Raises SpecError."""
        with self._sealing:
            self._finish()
            with self._lock:
                at = self._shard.cursor
                self._requested_epoch = epoch
                if self._is_leading and at.generation == generation:
                    return
                self._must_rise_to(generation)
                # Where readers stand. An epoch that was never sealed under an earlier promotion has
                # a cursor that nobody can stand at.
                after = follows or self.uncommitted.end
                self._shard.promote(generation, epoch=max(epoch, at.epoch), follows=after)
                self.uncommitted.bridge(after)
                self._before_log.add(after)
                self._aligner = SharedAligner()
                self._is_leading = self._has_led = True

    def step_down(self) -> None:
        """Take no more pushes and pulls; the one under way has been answered."""
        with self._lock:
            self._is_leading = False

    def close(self) -> None:
        """Another shard takes this one's place: no more pushes and pulls, and whoever waits is woken.

        Does not wait for the call under way.
        """
        self._is_leading = False
        self.log.close()

    def roll_back(
        self,
        restored: Shard,
        changed: Mapping[str, U64],
        generation: int,
        epoch: int,
        positions: Positions,
    ) -> None:
        """Lead on with an earlier state of this shard, the difference being the next block.

        changed: every fid in which it may differ. positions: where the present must stand, for that
        to be so. Raises SpecError where it stands elsewhere, or the generation is not a later one;
        then nothing has changed.
        """
        with self._sealing:
            self._finish()
            with self._lock:
                present = self._shard
                self._check_at(positions)
                self._must_rise_to(generation)
                restored.mark_changed(changed, present=present)
                # Who owns the stream is nothing that was learned, and stays as it is.
                restored.fence({**present.owners(), _ROLLBACK: generation})
                self._requested_epoch = epoch
                epoch = max(epoch, present.cursor.epoch)
                restored.promote(generation, epoch=epoch, follows=self.uncommitted.end)
                self._shard = restored
                self._aligner = SharedAligner()
                self._is_leading = self._has_led = True

    def look(self, at: Callable[[Shard], T]) -> T:
        """Have `at` read the shard, and change nothing; others wait meanwhile."""
        with self._lock:
            return at(self._shard)

    def expire(self, *, dry_run: bool = False) -> dict[str, int]:
        """Free every row whose time is over (dry_run: only count them); how many, by table. Raises NotLeadingError."""
        with self._lock:
            self._must_lead("expiry")
            now_s = self._shard.stats().event_ts_us // 1_000_000
            if dry_run:
                return self._shard.count_overdue(now_s)
            return self._shard.expire(now_s, _ALL_ROWS)

    def thin_out(self) -> None:
        """Merge unsaved blocks where they have become many or large."""
        if self.uncommitted.crowded():
            self.uncommitted.merge()

    def _finish(self) -> None:
        """Gather the epoch under way to its end, if there is one."""
        while True:
            with self._lock:
                if self._gathered is None and not self._shard.is_sealing:
                    return
                # The shard has forgotten a block once it is out: it is kept until it is handed on.
                self._gathered = self._gathered or self._shard.gather(_GATHER_ROWS)  # 2
                if self._gathered is not None:
                    self._hand_on(self._gathered, self._cut_rows)
                    self._gathered = None
                    return

    def _hand_on(self, block: Block, rows: dict[str, int]) -> None:
        if self.uncommitted.end != block.cursor:
            self.uncommitted.add(block, rows)  # 3
        if not self._limits.has_store:
            self.uncommitted.forget(block.cursor)
        if self._limits.has_readers:
            self.log.append(block)  # 4

    def _check_at(self, positions: Positions) -> None:
        found = self._shard.positions()
        if found != dict(positions):
            raise SpecError(
                f"{self._where}: shard {self.number} stands at {found}, and the newest checkpoint "
                f"at {dict(positions)}; hold the workers and save before going back"
            )

    def _must_rise_to(self, generation: int) -> None:
        at = self._shard.cursor.generation
        if at >= generation:
            raise SpecError(
                f"{self._where}: shard {self.number} is at generation {at} and cannot lead at "
                f"{generation}; draw a higher one"
            )

    def _must_lead(self, asked: str) -> None:
        if not self._is_leading:
            raise NotLeadingError(
                self._where,
                asked,
                f"it holds shard {self.number} of {self.shards} without leading it",
            )


def _rows(shard: Shard) -> dict[str, int]:
    return {table.name: len(shard.table(table.name)) for table in shard.spec.tables}


def _glance(shard: Shard, aligner: SharedAligner) -> ShardGlance:
    spread_s, batches_behind = aligner.state()
    stats = shard.stats()
    positions = shard.positions()
    return ShardGlance(
        shard.cursor,
        positions,
        ShardStatus(
            shard=shard.spec.shard,
            generation=stats.generation,
            epoch=stats.epoch,
            event_ts_us=stats.event_ts_us,
            positions=positions,
            rows=sum(table.rows for table in stats.tables.values()),
            allocated_bytes=sum(table.allocated_bytes for table in stats.tables.values()),
            pushes_applied=stats.pushes_applied,
            pushes_repeated=stats.pushes_repeated,
            gradient_delay=shard.gradient_delay,
            event_time_spread_s=spread_s,
            batches_behind=batches_behind,
        ),
        shard.owners().get(_ROLLBACK, 0),
    )
