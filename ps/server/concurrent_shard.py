"""A thread-safe wrapper of a shard, which serves pulls and pushes while it collects changes to publish.

A model version is sealed in three steps. The *cut* ends the epoch under the lock. *Gathering* copies its changed rows
in pieces, between pushes. *Publishing* adds the block to `uncommitted` for the next checkpoint, and to `log` for
readers.

*Output stages* train on a batch's predictions after its rows are trained, and use only their own dense variables.
*Layers* are the dense variables, which are part of only some blocks if they are large.

The locks are, in the order in which a thread takes them:
- `_seal_lock` lets one thread at a time cut or gather a version.
- `_lock.first` guards the shard, apart from the variables of the output stages.
- `_lock.second` guards those variables. `with self._lock` takes the first, and waits until the second is free.

A method that starts a new epoch or generation first calls _finish_seal(), so at most one version is unpublished.
"""

from __future__ import annotations

import threading
from collections import deque
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import ForeignBlockError, JobBusyError, NotLeadingError, SpecError
from trilith.ps.block.log import BlockLog
from trilith.ps.block.pieces import make_closing_block, make_opening_block, make_rows_block
from trilith.ps.messages import WITH_STATE, PushReceipt
from trilith.ps.server.alignment import SharedAligner
from trilith.ps.server.fair_lock import TwoStageLock
from trilith.ps.server.turns import Meeting, TurnOrder
from trilith.ps.server.uncommitted import SealedBlock, UncommittedBlocks
from trilith.ps.shard.example_push import OutputStages
from trilith.ps.shard.headers import check_weights_finite
from trilith.ps.status import ShardStatus
from trilith.ps.stream import ROLLBACK
from trilith.ps.table.sealing import unpublished_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.base.clock import Clock
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.messages import DensePull, ExamplePush, PulledWeights, Push
    from trilith.ps.shard.alignment import Report, Window
    from trilith.ps.shard.layer_sync import Layers
    from trilith.ps.shard.shard import Shard
    from trilith.ps.shard.weights import ShardWeights
    from trilith.ps.stream import Positions

# The rows copied per lock acquisition, which takes a few milliseconds.
_GATHER_ROWS = 32_768
# The bytes copied while an epoch is cut, which takes about 10 ms. Otherwise the next push would copy the rows
# that it touches, at several times the cost. See sync_cost in benchmarks.staleness.
_FIRST_GATHER_BYTES = 32 << 20
# In addition to its floats, copying a row costs as much as a cache line and its key.
_ROW_BYTES = 76
_FLOAT_BYTES = 4
# A limit of rows or blocks that is never reached.
_UNLIMITED = 1 << 62
# If another call holds the lock longer than this, poll() returns the previous status.
_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class RecentShardStatus:
    """A recent copy of a shard's model version, stream offsets and status.

    rolled_back_at: The generation of the latest rollback, or 0.
    layer_lag: See Shard.layer_lag().
    """

    cursor: Cursor
    positions: Positions
    status: ShardStatus
    rolled_back_at: int
    layer_lag: Positions
    examples: int = 0


@dataclass(frozen=True, slots=True)
class ShardServerLimits:
    """Limits on the blocks of changes that a shard server buffers for lagging readers and for checkpoints.

    log_bytes, log_blocks: Beyond these, the oldest blocks for readers are dropped.
    unsaved_bytes, unsaved_blocks: Beyond these, the blocks that await a checkpoint are merged.
    has_readers, has_store: If False, no blocks are kept for that purpose.
    rollback_bytes: A rollback up to this size is published as a block, however small the shard is.
    rows_bytes: The default memory limit for rows. is_shared: Whether all shards divide it among them.
    """

    log_bytes: int = 256 << 20
    log_blocks: int = 600
    unsaved_bytes: int = 256 << 20
    unsaved_blocks: int = 64
    has_readers: bool = True
    has_store: bool = True
    rollback_bytes: int = 64 << 20
    rows_bytes: int | None = None
    is_shared: bool = False


class ConcurrentShard:
    """A thread-safe shard that also buffers its recent updates for replicas and for the next checkpoint.

    It takes ownership of `shard`, which is one of `shards`. `where` names the process in error messages.
    `on_gathered` is called between the pieces of a version that is being gathered, as a sign of progress.
    """

    def __init__(
        self,
        where: str,
        shard: Shard,
        shards: int,
        limits: ShardServerLimits,
        on_gathered: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_gathered = on_gathered
        self.spec = shard.spec
        self.number = shard.spec.shard
        self.shards = shards

        # Large layers must not displace the blocks before them, even if a sync and a checkpoint are close together.
        self.log = BlockLog(limits.log_bytes + 2 * shard.dense.size_bytes, limits.log_blocks)
        initial = SealedBlock(shard.current_header(), _row_counts(shard))
        self.uncommitted = UncommittedBlocks(initial, limits.unsaved_bytes, limits.unsaved_blocks)
        # The server holds this lock while it saves blocks to the store.
        self.saving = threading.Lock()

        self._where = where
        self._limits = limits
        self._shard = shard
        if limits.rows_bytes and shard.budget.limit_bytes is None:
            shard.budget.set_limit(limits.rows_bytes // (shards if limits.is_shared else 1))

        self._lock = TwoStageLock()
        # While a push trains its output stages: the earlier weights of their variables, for pulls.
        self._earlier_output_weights: dict[str, F32] = {}
        self._seal_lock = threading.Lock()

        # Whether this process is the shard's leader, which serves pulls and pushes.
        self.is_leader = False
        self._aligner = SharedAligner()
        self._turns = TurnOrder()
        self.meeting = Meeting()
        # A shard that has led may hold updates since its last block that no other copy has.
        self._has_led = False

        # The highest epoch number that the current coordinator has used. The shard's own can be higher.
        self._requested_epoch = 0
        # The latest epochs that were requested with layers.
        self._layer_epochs: deque[int | None] = deque(maxlen=8)
        # The row counts of the last epoch that was cut, and its block until it is published.
        self._cut_rows: dict[str, int] = {}
        self._unpublished_block: Block | None = None
        # The cursors at which a reader may wait while the log is empty: that of the start, and those of promotions.
        self._initial_cursors = {initial.block.cursor}

        self._last_status = _read_status(shard, self._aligner)
        widest_row_floats = max(
            (table.width + table.state_width for table in self.spec.tables), default=0
        )
        bytes_per_row = _ROW_BYTES + _FLOAT_BYTES * widest_row_floats
        self._first_gather_rows = _FIRST_GATHER_BYTES // bytes_per_row

    @property
    def generation(self) -> int:
        """The fencing token of the shard's leader. On a follower, it comes from the last update applied."""
        return self._shard.generation

    @property
    def was_leader(self) -> bool:
        """Whether this copy has ever been the leader, in which case it may hold unpublished updates."""
        return self._has_led

    def poll(self) -> RecentShardStatus:
        """Return the current status, or the previous one if the shard is busy. `examples` is always current."""
        if self._lock.first.acquire(_POLL_S):
            try:
                self._last_status = _read_status(self._shard, self._aligner)
            finally:
                self._lock.first.release()
        return replace(self._last_status, examples=self._shard.trained.examples)

    def unsaved_bytes(self) -> int:
        """Estimate the memory for the changes of rows that no checkpoint has yet. This needs no lock.

        The newest blocks share their memory with the log, so they count only if they exceed its limit.
        """
        tables = (self._shard.table(table.name).rows for table in self.spec.tables)
        logged_bytes = min(self.log.size_bytes, self._limits.log_bytes)
        sealed_bytes = max(self.uncommitted.rows_bytes() - logged_bytes, 0)
        return sealed_bytes + sum(map(unpublished_bytes, tables))

    def pull(self, fids: Mapping[str, U64], *, dense: DensePull) -> PulledWeights:
        """Read weights for a worker. Raises NotLeadingError if this process is not the shard's leader."""
        with self._lock.first:
            self._require_leader("a pull")
            outputs = self._earlier_output_weights
            pulled = self._shard.pull_weights(fids, dense)
        # A push may be changing the output stages right now, so return their weights from before that push.
        if not dense or not outputs:
            return pulled
        copies = {name: weights.copy() for name, weights in outputs.items()}
        return replace(pulled, dense={**pulled.dense, **copies})

    def push(self, push: Push) -> PushReceipt:
        """Apply a worker's gradients. Raises NotLeadingError if this process is not the shard's leader."""
        if push.turn is None:
            return self._apply_push(push)
        # A push without spans has no batch. It only waits for its turn, or ends it.
        return self._turns.apply_in_turn(
            push.turn, lambda: self._apply_push(push) if push.spans else PushReceipt(applied=False)
        )

    def _apply_push(self, push: Push) -> PushReceipt:
        with self._lock:
            self._require_leader("a push")
            return self._shard.push(push)

    def train_examples(self, examples: ExamplePush) -> F32 | None:
        """Train one example at a time. Raises NotLeadingError if this process is not the shard's leader.

        Other workers may pull and train rows while this push trains its OutputStages (docs/design/parallel-training.md#locks).
        """
        stages = examples.observed
        dense = self._shard.dense
        if not isinstance(stages, OutputStages) or _has_gradients_for(examples, stages):
            with self._lock:
                self._require_leader("per-example training")
                return self._shard.train_examples(examples)

        # Train the rows under the first lock, and then the output stages under the second lock alone.
        with ExitStack() as second_stage:
            with self._lock.first:
                self._require_leader("per-example training")
                predictions = self._shard.train_examples(replace(examples, observed=None))
                if predictions is None:  # the batch was already applied
                    return None
                # Take the second stage before releasing the first, so that pushes keep their order.
                second_stage.enter_context(self._lock.second)
                self._earlier_output_weights = dense.copy_weights(stages.variables)
                second_stage.callback(setattr, self, "_earlier_output_weights", {})
            dense.apply(stages(predictions, dense))
        return predictions

    @contextmanager
    def borrow(self, purpose: str) -> Iterator[Shard]:
        """Hold the lock while the caller changes the shard. Raises NotLeadingError unless this is the leader."""
        with self._lock:
            self._require_leader(purpose)
            yield self._shard

    def copy_weights(self, most_rows: int) -> ShardWeights | None:
        """Copy the weights, blocking other calls. Raises NotLeadingError if not the shard's leader."""
        with self._lock:
            self._require_leader("a copy of its weights")
            return self._shard.copy_weights(most_rows)

    def positions(self) -> Positions:
        """Return the applied stream offsets. Raises NotLeadingError if this is not the shard's leader."""
        with self._lock:
            self._require_leader("its positions")
            return self._shard.positions()

    def align(self, report: Report, wait_s: float, clock: Clock) -> Window | None:
        """Record a worker's progress, and return the event-time window that it may train on next, or None."""
        return self._aligner.report(report, wait_s, clock, self._shard.trained)

    @property
    def alignment_version(self) -> int:
        """A number that changes whenever a report that got no window may get one."""
        return self._aligner.version

    def fence(self, owners: Mapping[str, int]) -> None:
        """Reject future pushes from replaced workers. Raises NotLeadingError unless this copy is the leader."""
        with self._lock:
            self._require_leader("a fence")
            self._shard.fence(owners)

    def base(self, clock: Clock) -> Iterator[Block]:
        """Yield a full snapshot in pieces (ps.block.pieces). Pulls and pushes run between the pieces.

        Blocks that are published meanwhile become pieces too, so the reader ends at the newest version.
        Updates of the current sync epoch may be included, and appear again in the next block of changes.
        Raises NotLeadingError after a promotion or rollback, or BlockGapError if the reader is too slow.
        """
        with self._lock:
            shard = self._shard
            generation = self.generation
            # After a promotion, the shard's own cursor is one that no reader can have yet.
            sent_cursor = self.uncommitted.newest_cursor
            row_counts = _row_counts(shard)
            opening = make_opening_block(self.spec.model, self.number, row_counts)
        yield opening

        # This generator is lazy, so each piece is copied under the lock below. Each round sends the blocks published
        # since the last round, and then one piece. `tables` is None after the last piece.
        pieces = (
            {name: piece} for name in row_counts for piece in shard.table(name).export_pieces()
        )
        while True:
            with self._seal_lock:
                self._finish_seal()
                with self._lock:
                    if self.generation != generation:
                        raise NotLeadingError(self._where, "a base snapshot", "its leader changed")
                    is_current = sent_cursor == self.uncommitted.newest_cursor
                    missed = [] if is_current else self.log.read(sent_cursor, _UNLIMITED)
                    sent_cursor = self.uncommitted.newest_cursor
                    tables = next(pieces, None)
                    if tables is None:
                        head = shard.snapshot_header(clock.now_us())

            yield from (make_rows_block(opening, block.tables) for block in missed)
            if tables is None:
                break
            yield check_weights_finite(self.spec, make_rows_block(opening, tables))

        head = replace(head, epoch=sent_cursor.epoch, generation=sent_cursor.generation)
        yield check_weights_finite(self.spec, make_closing_block(head))

    def read(
        self, after: Cursor, wait_s: float, unless: Callable[[], bool] | None = None
    ) -> list[Block]:
        """Return the blocks of changes after a cursor, or [] if wait_s passes or `unless` returns True first.

        Raises BlockGapError or ForeignBlockError if the reader must reload a full snapshot. A reader that is
        ahead of a restored shard waits for the next sync epoch instead.
        """
        newest = self.uncommitted.newest_cursor
        is_ahead = after.generation == newest.generation and after.epoch > newest.epoch
        # An empty log has no block with which to compare the reader's cursor, so the cursor is checked here.
        if self.log.size_bytes == 0 and after not in self._initial_cursors and not is_ahead:
            raise ForeignBlockError(
                f"shard {self.number} is at version {newest.epoch} (leader generation {newest.generation}) and "
                f"has no updates for a reader at version {after.epoch} (leader generation "
                f"{after.generation}); reload from a base snapshot"
            )
        self.log.wait_for(after, wait_s, unless)
        return self.log.read(after)

    def digest(self) -> str:
        """Return the shard's digest, blocking other calls meanwhile."""
        with self._lock:
            return self._shard.digest()

    def prepare_seal(self) -> None:
        """Allocate memory for the rows that have changed so far, without blocking pulls and pushes.

        Otherwise training would wait for the page faults if a model version is larger than the last ones.
        """
        with self._seal_lock:
            if not self._shard.is_sealing:
                for table in self.spec.tables:
                    self._shard.table(table.name).prepare_seal()

    def close_epoch(
        self, epoch: int | None, sealed_us: int, gather_rows: int = 0, layers: Layers | None = None
    ) -> None:
        """End the current model version, numbering it `epoch` (None: the next number). seal() publishes it.

        If the coordinator has already requested this epoch or a later one, nothing happens, unless this is the first
        request for this epoch's layers. A number that the shard has used is replaced by the next one.

        gather_rows: How many changed rows to copy before releasing the lock.
        layers: The readers that get the dense variables (see Shard.begin_seal). None and OMITTED request none.
        Raises NotLeadingError.
        """
        with self._seal_lock:
            self._finish_seal()
            with self._lock:
                self._require_leader("sealing an epoch")
                needs_layers = bool(layers) and epoch not in self._layer_epochs
                is_repeated = epoch is not None and epoch <= self._requested_epoch
                if is_repeated and not needs_layers:
                    return

                self._cut_rows = _row_counts(self._shard)
                number = max(epoch or 0, self._shard.cursor.epoch + 1)
                crash_point("seal.begin")
                self._shard.begin_seal(sealed_us, number, layers)

                self._requested_epoch = max(epoch or 0, self._requested_epoch)
                if needs_layers:
                    self._layer_epochs.append(epoch)
                if gather_rows:
                    self._unpublished_block = self._shard.gather(gather_rows)

    def seal(self, epoch: int | None, sealed_us: int, layers: Layers | None = None) -> Cursor:
        """Publish the shard's changes since the last call as a new version, and return the newest version.

        1. End the current version, numbering it `epoch` or, if that is None, the next number.
        2. Copy the changed rows in pieces, so that other calls can run in between.
        3. Keep the changes for the next checkpoint.
        4. Publish the changes. This comes last, so that everything that a replica has can also be saved.

        close_epoch() describes repeated requests and `layers`. A version that an error interrupted is finished first.
        Raises NotLeadingError or NonFiniteWeightsError.
        """
        self.prepare_seal()
        self.close_epoch(epoch, sealed_us, self._first_gather_rows, layers)
        with self._seal_lock:
            self._finish_seal()
        if self._limits.has_readers:
            # Allocate for a typical next version now, so that the allocation does not delay that version.
            self.prepare_seal()
        self.merge_unsaved_blocks()
        return self.uncommitted.newest_cursor

    def apply_leader_block(self, block: Block, still: Callable[[], bool]) -> bool:
        """Apply an update from the shard's leader, and return whether it was applied. A duplicate is not.

        still: Returns whether this copy still follows that leader. It is called under the lock, so that no update can
            land after a promotion.
        """
        with self._lock:
            if not still() or not self._shard.apply(block):
                return False
            self._publish_block(block, _row_counts(self._shard))
        return True

    def lead(self, generation: int, epoch: int) -> None:
        """Make this process the shard's leader, with `generation` as its fencing token. Raises SpecError.

        epoch: The highest model version that the coordinator has used. New versions get higher numbers.
        """
        with self._seal_lock:
            self._finish_seal()
            with self._lock:
                cursor = self._shard.cursor
                self._requested_epoch = epoch
                if self.is_leader and cursor.generation == generation:
                    return
                self._require_newer_generation(generation)

                # Follow the readers' cursor. After an earlier promotion with no sealed epoch, the shard's own
                # cursor is one that no reader can have.
                after = self.uncommitted.newest_cursor
                self._shard.promote(generation, epoch=max(epoch, cursor.epoch), follows=after)
                self.uncommitted.fill_gap(after)
                self._initial_cursors.add(after)
                self._start_leading()

    def step_down(self) -> None:
        """Wait for the current call, then stop accepting pulls and pushes."""
        with self._lock:
            self.is_leader = False

    def close(self) -> None:
        """Stop accepting pulls and pushes and wake all readers, without waiting for the current call."""
        self.is_leader = False
        self.log.close()

    def change_token_at(self, positions: Positions) -> object:
        """Return a token by which roll_back() detects a change of the generation, the offsets or the row counts.

        Raises JobBusyError unless the shard is at the offsets `positions`.
        """
        with self._lock:
            self._check_positions(positions)
            return _state_fingerprint(self._shard)

    def roll_back(
        self, earlier: Shard, write: Callable[[], None], generation: int, epoch: int, state: object
    ) -> None:
        """Return to the state `earlier`, whose rows `write` copies, and publish it as the next update.

        Raises JobBusyError unless the shard is still at `state` (see change_token_at()), and SpecError unless
        `generation` is higher than its current fencing token. Nothing changes then.
        """
        with self._seal_lock:
            self._finish_seal()
            with self._lock:
                shard = self._shard
                if _state_fingerprint(shard) != state:
                    raise self._changed_during_pause_error()
                self._require_newer_generation(generation)

                # After an error below, this copy neither publishes nor can be elected.
                self.is_leader = False
                self._has_led = True
                shard.fence({ROLLBACK: generation})
                shard.rewind_non_row_state(earlier)
                write()

                self._requested_epoch = epoch
                epoch = max(epoch, shard.cursor.epoch)
                shard.promote(generation, epoch=epoch, follows=self.uncommitted.newest_cursor)
                self._start_leading()

    def _start_leading(self) -> None:
        """Accept pulls and pushes. Workers must report and meet again. The caller holds the lock."""
        self._aligner = SharedAligner()
        self._turns = TurnOrder()
        self.meeting = Meeting()
        self.is_leader = True
        self._has_led = True

    def replace_positions(
        self, old: Positions, new: Positions, generation: int, epoch: int
    ) -> None:
        """Replace the stream offsets and forget their owners, with the guarantees of roll_back()."""
        with self._seal_lock:
            self._finish_seal()
            with self._lock:
                self._require_leader("replacing offsets")
                self._check_positions(old)
                self._require_newer_generation(generation)

                head = self._shard.current_header()
                self._shard.finish_restore(
                    replace(head, positions=new, owners={ROLLBACK: generation})
                )
                self._shard.promote(
                    generation, epoch=max(epoch, head.epoch), follows=self.uncommitted.newest_cursor
                )
                self._requested_epoch = epoch
                self._aligner = SharedAligner()

    def call_under_lock[T](self, function: Callable[[Shard], T]) -> T:
        """Call a read-only function on the shard under the lock, and return its result."""
        with self._lock:
            return function(self._shard)

    def expire(self, *, dry_run: bool = False) -> dict[str, int]:
        """Remove expired rows, or only count them with dry_run. Return the counts by table (leader only)."""
        with self._lock:
            self._require_leader("expiry")
            now_s = self._shard.stats().event_ts_us // 1_000_000
            if dry_run:
                return self._shard.count_expired(now_s)
            return self._shard.expire(now_s, budget_rows=_UNLIMITED)

    def merge_unsaved_blocks(self) -> None:
        """Merge the updates that await a checkpoint, if they exceed their size or count limit."""
        if self.uncommitted.needs_merge():
            self.uncommitted.merge()

    def _finish_seal(self) -> None:
        """Finish copying and publishing the changes of the model version that has just ended, if any.

        The caller holds `_seal_lock`. Each round takes the shard's lock again, so that pulls and pushes run in between.
        """
        while True:
            with self._lock.first:
                if self._unpublished_block is None and not self._shard.is_sealing:
                    return
                crash_point("seal.gather")
                # The shard returns each block only once, so keep it until it is published.
                if self._unpublished_block is None:
                    self._unpublished_block = self._shard.gather(_GATHER_ROWS)

            if self._unpublished_block is not None:
                # A diverged version stays here, and so blocks all later ones.
                check_weights_finite(self.spec, self._unpublished_block)
                with self._lock.first:
                    self._publish_block(self._unpublished_block, self._cut_rows)
                    self._unpublished_block = None
                    return
            self._on_gathered()

    def _publish_block(self, block: Block, rows: dict[str, int]) -> None:
        """Keep a block for the next checkpoint, and then give it to readers. `rows` has each table's row count."""
        # An interrupted attempt may already have kept the block. Only replicas need its `served` weights.
        if self.uncommitted.newest_cursor != block.cursor:
            crash_point("seal.keep")
            self.uncommitted.add(replace(block, served=None) if block.served else block, rows)
        if not self._limits.has_store:
            self.uncommitted.drop_through(block.cursor)
        if self._limits.has_readers:
            crash_point("seal.publish")
            self.log.append(block)

    def _check_positions(self, positions: Positions) -> None:
        if self._shard.positions() != dict(positions) or self._shard.layer_lag():
            raise self._changed_during_pause_error()

    def _changed_during_pause_error(self) -> JobBusyError:
        # A pause does not wait for a worker that seemed dead and was replaced, so its last push may still arrive.
        return JobBusyError(
            f"{self._where}: shard {self.number} changed while the workers were paused, probably through a "
            "late update from a replaced worker; try again"
        )

    def _require_newer_generation(self, generation: int) -> None:
        current = self._shard.cursor.generation
        if current >= generation:
            raise SpecError(
                f"{self._where}: shard {self.number} cannot lead at generation {generation}, because it "
                f"has already seen the fencing token {current}; use a higher generation"
            )

    def _require_leader(self, requested: str) -> None:
        if not self.is_leader:
            raise NotLeadingError(
                self._where,
                requested,
                f"this process holds a copy of shard {self.number} of {self.shards} but is not the leader",
            )


def _has_gradients_for(examples: ExamplePush, stages: OutputStages) -> bool:
    """Return whether training the rows would also change a variable of the output stages."""
    return any(key.removesuffix(WITH_STATE) in stages.variables for key in examples.statistics)


def _row_counts(shard: Shard) -> dict[str, int]:
    return {table.name: len(shard.table(table.name)) for table in shard.spec.tables}


def _state_fingerprint(shard: Shard) -> object:
    return shard.cursor.generation, shard.positions(), _row_counts(shard)


def _read_status(shard: Shard, aligner: SharedAligner) -> RecentShardStatus:
    spread_s, batches_behind = aligner.skew_stats()
    stats = shard.stats()
    positions = shard.positions()
    gap = shard.gaps.latest
    return RecentShardStatus(
        cursor=shard.cursor,
        positions=positions,
        status=ShardStatus(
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
            memory_limit_bytes=shard.budget.limit_bytes,
            memory_fill=shard.budget.used_fraction,
            failed_solves=shard.dense.failure_count(),
            expiry_gap="" if gap is None else gap.text,
            refilled_us=0 if gap is None else gap.refilled_us,
        ),
        rolled_back_at=shard.owners().get(ROLLBACK, 0),
        layer_lag=shard.layer_lag(),
    )
