"""The shard server, which leads or replicates one shard as the coordinator commands."""

from __future__ import annotations

import os
import threading
import uuid
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.allocator import trim_heap
from trilith.base.crash_points import crash_point
from trilith.base.errors import SpecError, StaleTermError
from trilith.base.fingerprint import code_fingerprint
from trilith.ps.server.concurrent_shard import ConcurrentShard, ShardServerLimits
from trilith.ps.server.fair_lock import FairLock
from trilith.ps.server.port import RollbackResult, ShardServerStatus
from trilith.ps.server.replication import Replication
from trilith.ps.server.rollback import Comparison
from trilith.ps.server.saving import save_blocks
from trilith.ps.server.shard_access import ShardAccess
from trilith.ps.server.shard_restore import restore_shard, shard_chain, shard_cursor
from trilith.ps.server.standby_bootstrap import StandbyBootstrap
from trilith.ps.server.warmup import warm_up
from trilith.ps.shard import inspection
from trilith.ps.shard.buckets import even_shard_map, fid_buckets
from trilith.ps.shard.layer_sync import Layers
from trilith.ps.shard.loop import fence_loop
from trilith.ps.store.opening import LazyStore

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.base.clock import Clock
    from trilith.ps.block.block import Cursor
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.loop import LoopFence, Position
    from trilith.ps.net.block_source import BlockSource
    from trilith.ps.server.port import Role, SavedBlock, Work
    from trilith.ps.shard.shard import Shard, ShardSpec
    from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reading.restore import RowFilter

    # Connects to a data service, given its address, the shard and the number of shards.
    Connect = Callable[[str, int, int], BlockSource]

_CLOSE_S = 5.0


class ShardServer(ShardAccess):
    """A thread-safe server for one shard, which handles coordinator commands, pulls, pushes and replication.

    Role changes (restore, follow, lead, roll_back) run one at a time, in order of arrival. seal() and save()
    run concurrently with them, and hello() waits for none of these.

    `instance` names the server in messages. `open_store` opens the checkpoint store on first use, and is None
    without a store. `prepare` compiles the shard's kernels, and `connect` connects to another shard server.
    `address` is set once this server is listening for pulls and pushes.

    `term` is the coordinator's fencing token. A command checks it again after a wait or a slow step, because a newer
    coordinator may have called meanwhile.
    """

    def __init__(
        self,
        instance: str,
        *,
        open_store: Callable[[], Location] | None,
        connect: Connect,
        clock: Clock,
        node: str = "",
        limits: ShardServerLimits | None = None,
        prepare: Callable[[ShardSpec], None] = warm_up,
    ) -> None:
        super().__init__(instance, clock)
        self.address = ""
        self._store = LazyStore(open_store, instance)
        self._connect = connect
        self._node = node
        self._limits = limits or ShardServerLimits()
        # This shard's share of its machine's memory, if the last restore() or follow() gave one.
        self._share_bytes: int | None = None
        self._prepare = prepare
        self.process = uuid.uuid4().hex
        self._fingerprint = code_fingerprint()

        self._command_lock = FairLock()  # held during a role change, and taken before `_lock`
        self._lock = threading.Lock()  # protects the held shard and the next four attributes
        self._term = 0
        self._replication: Replication | None = None
        # The leader's address, the spec and the shard count with which `_replication` started.
        self._followed: tuple[str, ShardSpec, int] | None = None
        # The generation and result of the last rollback, so that a repeated command gets the same result.
        self._last_rollback: tuple[int, RollbackResult] | None = None

        self._seal_requested_s = clock.monotonic_s()
        # The `layers` of a version that this server seals without a coordinator: None if every version has the dense
        # variables, and else OMITTED, because only a coordinator can make all shards publish them in one version.
        self._unattended_layers: Layers | None = None
        # When each kind of work last made progress. Threads update it without a lock, so hello() reads a copy.
        self._last_work_s: dict[Work, float] = {}

    def hello(self) -> ShardServerStatus:
        with self._lock:
            held = self._held_shard
            following = self._replication
        poll = None if held is None else held.poll()
        now_s = self._clock.monotonic_s()

        return ShardServerStatus(
            process=self.process,
            node=self._node,
            pid=os.getpid(),
            address=self.address,
            role=_current_role(held, following),
            fingerprint=self._fingerprint,
            shard=None if held is None else held.number,
            shards=None if held is None else held.shards,
            cursor=None if poll is None else poll.cursor,
            positions={} if poll is None else poll.positions,
            status=None if poll is None else poll.status,
            last_error=None if following is None else following.last_error,
            rolled_back_at=0 if poll is None else poll.rolled_back_at,
            idle_s={work: now_s - at_s for work, at_s in self._last_work_s.copy().items()},
            unsaved_bytes=0 if held is None else held.unsaved_bytes(),
            examples=0 if poll is None else poll.examples,
            waiting_epoch=0 if following is None else following.waiting_epoch,
            layer_lag={} if poll is None else poll.layer_lag,
        )

    def restore(
        self,
        term: int,
        spec: ShardSpec,
        shards: int,
        manifest: Manifest | None,
        share_bytes: int | None = None,
    ) -> ShardServerStatus:
        """Load the shard from a checkpoint. It stays unchanged until lead() or follow() is called.

        share_bytes: Lowers the default memory limit to this shard's share of a machine.
        """
        self._accept_term(term)
        with self._command_lock:
            self._accept_term(term)
            self._prepare(spec)
            with self._lock:
                self._accept_term_locked(term)
                self._stop_following()
                self._replace_shard(None)
                self._share_bytes = share_bytes

            held = self._make_concurrent_shard(self._restore_shard(manifest, spec, shards), shards)
            with self._lock:
                self._accept_term_locked(term)
                self._replace_shard(held)

        trim_heap()  # release the memory used for loading
        return self.hello()

    def follow(
        self,
        term: int,
        spec: ShardSpec,
        shards: int,
        manifest: Manifest | None,
        leader: str,
        share_bytes: int | None = None,
    ) -> ShardServerStatus:
        """Become a standby that replicates a shard leader (see ShardPort.follow).

        1. Stop accepting pulls and pushes.
        2. Drop the updates that are already in a checkpoint. A repeated call for the same leader stops here.
        3. Stop replicating any other leader.
        4. Replicate the leader, into this server's existing copy of the shard or into a new copy.

        A former leader starts a new copy, because its old copy has changes that were never published. The old
        copy is dropped first if there is a checkpoint, and otherwise stays until the new one has caught up.
        """
        crash_point("follow.step_down")
        self.step_down(term)
        with self._command_lock, self._lock:
            self._accept_term_locked(term)
            self._share_bytes = share_bytes
            saved = shard_cursor(manifest, spec.shard, shards)
            if self._held_shard is not None and saved is not None:
                crash_point("follow.drop_committed")
                self._held_shard.uncommitted.drop_through(saved)
            is_repeated = self._replication is not None and self._followed == (leader, spec, shards)
            if not is_repeated:
                crash_point("follow.stop")
                self._stop_following()
                crash_point("follow.start")
                self._start_following(spec, shards, manifest, leader)
        return self.hello()

    def lead(self, term: int, generation: int, *, epoch: int) -> ShardServerStatus:
        """Become the shard's leader (see ShardPort.lead).

        1. Check the coordinator's fencing token, `term`.
        2. Stop replicating once the current model update is applied.
        3. Accept pulls and pushes under leadership number `generation`, numbering versions after `epoch`.

        Each step is idempotent, so the command can be repeated after an interruption.
        """
        self._accept_term(term)
        with self._command_lock:
            crash_point("lead.accept_term")
            self._accept_term(term)
            # Fail before replication stops if there is no shard. It is looked up again below, because replication may
            # replace it until then.
            self._require_loaded_shard("lead")
            with self._lock:
                crash_point("lead.stop_following")
                self._stop_following()
            crash_point("lead.begin")
            self._require_loaded_shard("lead").lead(generation, epoch)
        return self.hello()

    def step_down(self, term: int) -> ShardServerStatus:
        self._accept_term(term)
        held = self._held_shard
        if held is not None:
            held.step_down()
        return self.hello()

    def prepare_seal(self, term: int) -> None:
        self._accept_term(term)
        self._get_shard("sealing an epoch").prepare_seal()

    def cut(self, term: int, epoch: int, sealed_us: int, layers: Layers | None = None) -> bool:
        self._accept_term(term)
        self._seal_requested_s = self._clock.monotonic_s()
        held = self._get_shard("sealing an epoch")
        held.close_epoch(epoch, sealed_us, layers=layers)
        return bool(held.call_under_lock(lambda shard: shard.layer_lag()))

    def seal(self, term: int, epoch: int, sealed_us: int, layers: Layers | None = None) -> Cursor:
        self._accept_term(term)
        self._seal_requested_s = self._clock.monotonic_s()
        self._unattended_layers = None if layers is None else Layers.OMITTED
        return self._get_shard("sealing an epoch").seal(epoch, sealed_us, layers)

    def seal_unattended(self, after_s: float) -> Cursor | None:
        """Publish a model version if the coordinator has requested none for `after_s` seconds.

        Returns None if nothing was published. Raises NotLeadingError if this server is no longer the leader.
        """
        held = self._held_shard
        is_time = self._clock.monotonic_s() >= self._seal_requested_s + after_s
        if held is None or not held.is_leader or not is_time:
            return None
        return held.seal(epoch=None, sealed_us=self._clock.now_us(), layers=self._unattended_layers)

    def save(self, term: int, after: Cursor, upto: int | None = None) -> SavedBlock:
        self._accept_term(term)
        held = self._get_shard("saving a block")
        with held.saving:
            return save_blocks(
                self._store(), held.uncommitted, after, upto, self._progress_hook("save")
            )

    def drop_saved(self, committed: Cursor) -> None:
        self._get_shard("freeing saved blocks").uncommitted.drop_through(committed)

    def roll_back(
        self, term: int, manifest: Manifest, present: Manifest, generation: int, *, epoch: int
    ) -> RollbackResult:
        """Roll back to an earlier checkpoint (see ShardPort.roll_back).

        1. Compare the checkpoint with the shard, which must match checkpoint `present` and stays readable.
        2. Load the checkpoint's rows that differ.
        3. Write them into the shard, and remove the newer rows.

        Nothing changes before step 3. The next seal() publishes the changes to the replicas.
        """
        self._accept_term(term)
        with self._command_lock:
            self._accept_term(term)
            held = self._require_loaded_shard("roll back")
            if self._last_rollback is not None:
                last_generation, last_result = self._last_rollback
                if last_generation == generation:  # the command is repeated
                    return last_result
            if not manifest.shards:  # only the offsets change
                held.replace_positions(present.positions, manifest.positions, generation, epoch)
                result = RollbackResult(rows_changed=0, rows_removed=0)
                self._last_rollback = (generation, result)
                return result

            change_token = held.change_token_at(shard_chain(present, held.number).positions)
            crash_point("shard_rollback.compare")
            comparison = Comparison(
                held, partial(self._restore_shard, manifest, held.spec, held.shards)
            )
            result = comparison.summary(self._limits.rollback_bytes)
            # A rollback that is too large is left to the coordinator, which writes base snapshots instead. It cannot do
            # so if a shard of the checkpoint has no files, and then even a large rollback is applied here.
            if result.is_too_large and manifest.includes_all_shards:
                return result

            crash_point("shard_rollback.load")
            earlier = comparison.load_earlier_state()
            result = replace(result, is_too_large=False)
            with self._lock:
                self._accept_term_locked(term)
                self._stop_following()
            trim_heap()  # release the memory used for loading

            write = partial(comparison.apply, earlier, self._progress_hook("load"))
            crash_point("shard_rollback.apply")
            held.roll_back(earlier, write, generation, epoch, change_token)
            self._last_rollback = (generation, result)
        return result

    def compare(self, manifest: Manifest) -> RollbackResult:
        held = self._get_shard("a rollback preview")
        comparison = Comparison(
            held, partial(self._restore_shard, manifest, held.spec, held.shards)
        )
        trim_heap()
        return comparison.summary(self._limits.rollback_bytes)

    def tables(self) -> list[TableStatus]:
        return self._get_shard("its tables").call_under_lock(inspection.table_statuses)

    def inspect_fid(self, fid: int, table: str | None) -> list[InspectedRow]:
        """Look up a feature ID, or return [] if another shard owns it. See ps.shard.inspection for errors."""
        held = self._get_shard("inspecting a feature ID")
        bucket = int(fid_buckets(np.array([fid], dtype=np.uint64))[0])
        if int(even_shard_map(held.shards)[bucket]) != held.number:
            return []
        return held.call_under_lock(lambda shard: inspection.inspect_fid(shard, fid, table))

    def inspect_slot(
        self, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        held = self._get_shard("inspecting a slot")
        return held.call_under_lock(
            lambda shard: inspection.inspect_slot(shard, slot, table, rows, order)
        )

    def expire(self, term: int, *, dry_run: bool = False) -> Mapping[str, int]:
        self._accept_term(term)
        return self._get_shard("expiry").expire(dry_run=dry_run)

    def fence_loop(self, term: int, fence: LoopFence, least_step: int = 0) -> Position:
        self._accept_term(term)
        with self._get_shard("a fence").borrow("a fence") as shard:
            return fence_loop(shard, fence, least_step)

    def forget(self, term: int, fids: U64, spared: Collection[str]) -> None:
        self._accept_term(term)
        with self._get_shard("a deletion").borrow("a deletion") as shard:
            shard.forget(fids, spared)

    def remove(self, term: int, tables: Collection[str], fids: U64) -> None:
        self._accept_term(term)
        with self._get_shard("a deletion").borrow("a deletion") as shard:
            shard.remove(tables, fids)

    def read_rows(self, table: str, fids: U64) -> F32:
        return self._get_shard("rows").call_under_lock(lambda shard: shard.table(table).pull(fids))

    def list_fids(self, tables: Collection[str], slot: int | None = None) -> U64:
        held = self._get_shard("its keys")
        return held.call_under_lock(lambda shard: shard.list_fids(tables, slot))

    def digest(self) -> str:
        """Return a hash of the shard's state. Pulls and pushes wait meanwhile."""
        return self._get_shard("its digest").digest()

    def close(self) -> None:
        """Stop replicating, reject further calls and wake all readers, before the process exits."""
        with self._lock:
            self._closed = True
            following = self._replication
            self._stop_following()
            if self._held_shard is not None:
                self._held_shard.close()
        if following is not None:
            following.join(_CLOSE_S)

    def _start_following(
        self, spec: ShardSpec, shards: int, manifest: Manifest | None, leader: str
    ) -> None:
        """Start a thread that replicates the leader. The caller holds `_lock`."""
        held = self._held_shard
        # A former leader's copy may hold updates that were never published, so it cannot continue as a standby.
        keeps_copy = (
            held is not None and (held.spec, held.shards) == (spec, shards) and not held.was_leader
        )

        self._followed = (leader, spec, shards)
        self._replication = Replication(
            self._instance,
            held if keeps_copy else None,
            lambda: self._connect(leader, spec.shard, shards),
            StandbyBootstrap(
                self._store,
                self._make_concurrent_shard,
                self._prepare,
                spec,
                shards,
                # A kept copy is rebuilt only after a gap, and then from the checkpoint that is newest at that time.
                manifest=None if keeps_copy else manifest,
                newest=keeps_copy,
            ),
            self._install_standby,
            replaces=held is not None,
        )
        self._replication.start()

    def _install_standby(self, following: Replication, held: ConcurrentShard | None) -> bool:
        """Hold the shard that `following` has built, or none. Return False if that replication has been stopped."""
        with self._lock:
            if self._replication is not following or not following.is_active:
                return False
            self._replace_shard(held)
            return True

    def _stop_following(self) -> None:
        if self._replication is not None:
            self._replication.request_stop()
        self._replication = self._followed = None

    def _replace_shard(self, held: ConcurrentShard | None) -> None:
        before = self._held_shard
        self._held_shard = held
        self._last_rollback = None
        if before is not None:
            before.close()

    def _make_concurrent_shard(self, shard: Shard, shards: int) -> ConcurrentShard:
        """Wrap a shard. Its default memory limit is the smaller of the server's limit and share, if either is set."""
        limits_bytes = [limit for limit in (self._limits.rows_bytes, self._share_bytes) if limit]
        rows_bytes = min(limits_bytes, default=None)
        limits = replace(self._limits, rows_bytes=rows_bytes)
        return ConcurrentShard(self._instance, shard, shards, limits, self._progress_hook("seal"))

    def _restore_shard(
        self, manifest: Manifest | None, spec: ShardSpec, shards: int, rows: RowFilter | None = None
    ) -> Shard:
        return restore_shard(
            self._store,
            manifest,
            spec,
            shards,
            row_filter=rows,
            on_progress=self._progress_hook("load"),
        )

    def _progress_hook(self, work: Work) -> Callable[[], None]:
        """Return a callback that records progress on this kind of work, for the `idle_s` of hello()."""
        return lambda: self._last_work_s.update({work: self._clock.monotonic_s()})

    def _require_loaded_shard(self, to: str) -> ConcurrentShard:
        if self._held_shard is None:
            raise SpecError(
                f"{self._instance} cannot {to} because it holds no shard; restore one first"
            )
        return self._held_shard

    def _accept_term(self, term: int) -> None:
        with self._lock:
            self._accept_term_locked(term)

    def _accept_term_locked(self, term: int) -> None:
        if term < self._term:
            raise StaleTermError(self._term, term)
        self._term = term


def _current_role(held: ConcurrentShard | None, following: Replication | None) -> Role:
    if held is not None and held.is_leader:
        return "leading"
    return "empty" if held is None and following is None else "following"
