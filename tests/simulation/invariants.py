"""The invariants of a job, checked while it runs and when it ends."""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from tests.ps.net.frames import decoded
from tests.simulation.clients import CoordinatorClient, ShardClient
from tests.simulation.layers import LayerChecker
from tests.simulation.left_out import LeftOut
from tests.simulation.removals import Removals
from tests.simulation.served import ServedChecker
from tests.simulation.stream import counts_in, expected_counts, record_count, specs_for
from trilith.base.errors import (
    FencedError,
    JobBusyError,
    NotLeadingError,
    OperationCancelledError,
    PsError,
    ShardUnavailableError,
    StaleTermError,
    StoreError,
    StoreUnavailableError,
)
from trilith.cluster.coordinator.checkpointing import barrier
from trilith.cluster.coordinator.heartbeats import HeartbeatHandler
from trilith.cluster.coordinator.operations import rollback
from trilith.cluster.coordinator.state.leaders import LeaderRegistry
from trilith.ps.exchange.frames import Kind, Pieces
from trilith.ps.exchange.messages import decode_push
from trilith.ps.server import concurrent_shard
from trilith.ps.server.concurrent_shard import ConcurrentShard
from trilith.ps.shard.shard import Shard
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.manifest import decode_manifest
from trilith.ps.store.names import DELETIONS, MANIFESTS, RETIRED, WITHDRAWALS
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.ps.store.removals.skips import SkipHistory
from trilith.serving import replica_process
from trilith.serving.replica.freshness import ShardVersion
from trilith.serving.replica.replica import Replica
from trilith.worker.accounting.state import read_worker_state

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from tests.simulation.cluster import Cluster
    from tests.simulation.scheduler import Process
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.block.block import Cursor
    from trilith.ps.messages import Push
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.ps.stream import Positions
    from trilith.worker.reporting.heartbeat import DesiredWorkerState

ONCE = "each example is applied once"
ONE_LEADER = "one leader a shard"
FENCED = "a fenced writer has no effect"
RESTORES = "a committed checkpoint restores"
FINISHED = "finished means that the last checkpoint holds the whole stream"
CONVERGES = "replicas converge"
CHECKS_FIRST = "an operation checks and pins what it uses before it acts"
BARRIER = "a barrier stops all shards at one position"
DURABLE = "a completed operation lasts"
COUNTED = "the reported count of examples is true"
PROGRESS = "progress"

# The errors that a fault can cause in an operation whose checkpoint is usable.
_TRANSIENT = (
    *(FencedError, StaleTermError, JobBusyError, OperationCancelledError),
    *(NotLeadingError, ShardUnavailableError, StoreUnavailableError),
)


class Checker:
    """Observes a cluster, and reports violations to its scheduler.

    newest: the checkpoint from which the job would resume.
    counts: the counts in each checkpoint that was committed. skips: the distinct ranges that they skip.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.newest: Manifest | None = None
        self.checkpoints = 0
        # Whether a pause of training was saved, and no operator has begun to resume it.
        self.is_training_paused = False
        self.resumptions = 0
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._needed: set[str] = set()
        self.counts: dict[Cursor, dict[int, int]] = {}
        self.skips: list[Skips] = [{}]
        self.left_out = LeftOut()
        self.served = ServedChecker(cluster, self)
        self.layers = LayerChecker(cluster.scheduler, self)
        self.removals = Removals(cluster)
        # Every file of retired offsets that was ever written.
        self._retired_files: dict[str, bytes] = {}
        self._retired = SimpleNamespace(read=self._retired_files.__getitem__)
        # Checkpoints that a replaced coordinator wrote after its successor had committed.
        self._late: set[Cursor] = set()
        # The process that first led a shard at a generation, by (shard, generation).
        self._leaders: dict[tuple[int, int], str] = {}
        self._published: dict[tuple[LeaderRegistry, int], int] = {}
        self._fences: dict[tuple[ConcurrentShard, str], int] = {}
        self._furthest: Counter[str] = Counter()
        # The latest barrier that all workers have reached: its job, its number, and the processes of those workers.
        self._barrier: tuple[CoordinatorContext, int | None, list[Process | None]] | None = None
        cluster.store.observers.append(self._on_file)

    def check_checkpoint(self, manifest: Manifest) -> None:
        """Check that each shard restores, and holds each record before its positions exactly once."""
        shards = len(manifest.shards)
        specs = specs_for(shards, has_layers=self._cluster.setup.layer_sync_interval_s is not None)
        try:
            with self._scheduler.atomic():
                load_retired_offsets(self._cluster.store, manifest.positions)
                restored = restore_shards(self._cluster.store, manifest, specs)
        except StoreError as error:
            self._scheduler.fail(RESTORES, f"checkpoint {manifest.at}: {error}")
            return
        self.layers.on_checkpoint(manifest, restored)
        self.counts[manifest.at] = {
            fid: count for shard in restored for fid, count in counts_in(shard).items()
        }
        for chain, shard in zip(manifest.shards, restored, strict=True):
            found = counts_in(shard)
            if manifest is self.newest:
                self.removals.check_new_chain(chain, found)
            positions = self.expanded(chain.positions)
            expected = self.possible_counts(positions, manifest.skips, chain.shard, shards)
            has_right_counts = any(self.matches(found, counts) for counts in expected)
            if not has_right_counts or shard.positions() != dict(chain.positions):
                self._scheduler.fail(
                    ONCE,
                    f"shard {chain.shard} of checkpoint {manifest.at} at {chain.positions}, skipping "
                    f"{manifest.skips}, counts {sum(found.values())} instead of {sum(expected[0].values())}",
                )

    def check_retained(self) -> None:
        """Check that pruning left all files of the checkpoints and snapshots that the store lists."""
        with self._scheduler.atomic():
            listed = CheckpointCatalog(self._cluster.store).checkpoints()
        for checkpoint in listed:
            if checkpoint.missing_files and (
                checkpoint.pinned_by or checkpoint.at not in self._late
            ):
                self._scheduler.fail(RESTORES, f"checkpoint {checkpoint.at} lacks files")

    def check_finished(self) -> None:
        """Check the store of a job that has stopped and reports that it finished."""
        stream, newest = self._cluster.stream, self.newest
        reached = [self.expanded(chain.positions) for chain in newest.shards] if newest else []
        always_listed = stream.lengths.keys() - stream.ever_unlisted
        if not reached or not all(
            stream.is_fully_read(positions, always_listed) for positions in reached
        ):
            self._scheduler.fail(FINISHED, f"the shards are at {reached} of {stream.lengths}")

    def possible_counts(
        self, positions: Positions, skips: Skips, shard: int = 0, shards: int = 1
    ) -> list[dict[int, int]]:
        """Return a shard's counts before these positions. Only a lifted range of event times makes several possible."""
        return [
            expected_counts(positions, left_out, shard, shards)
            for left_out in self.left_out.alternatives(skips)
        ]

    def true_example_counts(self, positions: Positions, skips: Skips) -> set[int]:
        """Return the number of examples before these positions. A deletion makes several numbers possible."""
        return {
            count
            for counts in self.possible_counts(self.expanded(positions), skips)
            for count in range(
                record_count(self.removals.certain(counts)), record_count(counts) + 1
            )
        }

    def check_final_count(self, reported: int, manifest: Manifest) -> None:
        """Check the count of examples that a stopped job reports, and the one in its last checkpoint."""
        true = self.true_example_counts(manifest.positions, manifest.skips)
        state = read_worker_state(manifest)
        stored = 0 if state is None else state.examples
        if reported not in true or stored not in true:
            self._scheduler.fail(COUNTED, f"{reported} reported and {stored} stored, not {true}")

    def replicas_serve_all(self, skips: Skips) -> bool:
        """Return whether every replica serves the counts of the whole stream."""
        return any(map(self.served.have_converged, self.left_out.alternatives(skips)))

    def matches(self, found: Mapping[int, float], expected: Mapping[int, int]) -> bool:
        """Return whether counts are right. A shard at its memory limit may have dropped some."""
        found, expected = map(self.removals.certain, (found, expected))
        if self._cluster.setup.memory_rows:
            return all(0 < count <= expected.get(fid, 0) for fid, count in found.items())
        return found == expected

    def expanded(self, positions: Positions) -> Positions:
        """Return positions with the offsets of deleted files, even if their file has been pruned."""
        return load_retired_offsets(self._retired, positions)

    def has_trained(self, manifest: Manifest, partition: str) -> bool:
        """Return whether all shards of a checkpoint have read a partition to its end."""
        stream = self._cluster.stream
        return all(
            stream.is_fully_read(self.expanded(chain.positions), [partition])
            for chain in manifest.shards
        )

    def _on_file(self, name: str, is_written: bool) -> None:
        if name.startswith((DELETIONS, WITHDRAWALS)):
            self.removals.check_store()
        elif not is_written:
            if name in self._needed:
                self._scheduler.fail(RESTORES, f"{name} of the newest checkpoint was deleted")
        elif name.startswith(RETIRED):
            with self._scheduler.atomic():
                self._retired_files[name] = self._cluster.store.read(name)
        elif name.startswith(MANIFESTS):
            with self._scheduler.atomic():
                self._on_commit(decode_manifest(self._cluster.store.read(name), name))

    def _on_commit(self, manifest: Manifest) -> None:
        reached = [dict(chain.positions) for chain in manifest.shards]
        self._scheduler.log(f"commit {tuple(manifest.at)} at {reached} skipping {manifest.skips}")
        at, before = manifest.at, self.newest
        if manifest.skips not in self.skips:
            self.skips.append(manifest.skips)
        if before is not None and (at.generation, at.epoch) < before.at[::-1]:
            self._late.add(at)
            return
        self.newest, self._needed = manifest, set(manifest_file_names(manifest))
        self.checkpoints += 1
        self.check_checkpoint(manifest)
        if self._cluster.setup.has_challenger and at in self.counts:
            self._cluster.challenger.commit(manifest)

    def on_failed_switch(self, error: PsError) -> None:
        """Once a rollback has begun to change the shards, only a fault may stop it."""
        is_current = self._scheduler.current.process is self._cluster.coordinator_instance.running
        is_transient = isinstance(error, _TRANSIENT) or "holds no shard" in str(error)
        if "changed while the workers were paused" in str(error):
            is_transient = self._cluster.has_replaced_live_worker
        if is_current and not is_transient:
            self._scheduler.fail(CHECKS_FIRST, f"a rollback fails midway: {error}")

    def on_lead(self, shard: ConcurrentShard, *_: object) -> None:
        process, key = self._scheduler.current.process.name, (shard.number, shard.generation)
        self._scheduler.log(f"leads shard {key[0]} of {shard.shards} at generation {key[1]}")
        other = self._leaders.setdefault(key, process)
        if other != process:
            self._scheduler.fail(ONE_LEADER, f"{other} and {process} both lead {key}")

    def on_routing(self, leaders: LeaderRegistry, *_: object) -> None:
        for shard, led in leaders.by_shard().items():
            generation = led.leader.generation
            if generation < self._published.get((leaders, shard), 0):
                self._scheduler.fail(ONE_LEADER, f"shard {shard} returns to an earlier leader")
            self._published[leaders, shard] = generation

    def on_fence(self, shard: ConcurrentShard, owners: Mapping[str, int]) -> None:
        for partition, generation in owners.items():
            key = shard, partition
            self._fences[key] = max(generation, self._fences.get(key, 0))

    def on_barrier(self, job: CoordinatorContext, number: int, *_: object) -> None:
        workers = [
            instance.running
            for instance in self._cluster.worker_instances
            if instance.process is not None
        ]
        self._barrier = job, number, workers

    def on_send(self, _: ShardClient, frame: Pieces) -> None:
        """Behind a barrier, a worker may only send what some shard has already."""
        coordinator, scheduler = self._cluster.coordinator, self._scheduler
        if self._barrier is None or coordinator is None:
            return
        job, number, workers = self._barrier
        is_raised = (
            job is coordinator.job and job.barrier._request_count and job.barrier._number == number
        )
        if is_raised and scheduler.current.process in workers:
            pushes = [decode_push(sent) for sent in decoded(frame) if sent.kind == Kind.PUSH]
            for span in (span for push in pushes for span in push.spans):
                if span.end > self._furthest[span.partition]:
                    scheduler.fail(BARRIER, f"a worker trains on {span} behind barrier {number}")

    def on_paused_heartbeat(self, desired: DesiredWorkerState, handler: HeartbeatHandler) -> None:
        """No coordinator lets a worker train during a saved pause, unless it has been replaced."""
        coordinator = self._cluster.coordinator
        is_current = coordinator is not None and handler._job is coordinator.job
        if is_current and desired.assignment and not desired.barrier:
            self._scheduler.fail(DURABLE, "a worker may train although training is paused")

    def on_arrival(self, push: Push) -> None:
        for span in push.spans:
            self._furthest[span.partition] = max(span.end, self._furthest[span.partition])

    def is_fenced(self, shard: ConcurrentShard, push: Push) -> bool:
        """Return whether the shard has acknowledged a fence against the sender."""
        return any(
            push.generation < self._fences.get((shard, span.partition), 0)
            for span in push.spans
            if span.begin
            < span.end  # a publication also lists the partitions that it has not trained on
        )


@contextmanager
def checked(cluster: Cluster) -> Iterator[Checker]:
    """Check the invariants of a cluster for as long as the context lasts."""
    checker = Checker(cluster)
    served, switch_to = checker.served, rollback.switch_to_checkpoint
    push = ConcurrentShard._apply_push

    def checked_push(shard: ConcurrentShard, sent: Push) -> Any:
        is_fenced = checker.is_fenced(shard, sent)
        checker.on_arrival(sent)
        receipt = push(shard, sent)
        if is_fenced:
            cluster.scheduler.fail(FENCED, f"a push of generation {sent.generation} was accepted")
        return receipt

    def checked_switch(*args: Any) -> Any:
        try:
            return switch_to(*args)
        except PsError as error:
            checker.on_failed_switch(error)
            raise

    answer_heartbeat = HeartbeatHandler.on_worker_heartbeat

    def checked_heartbeat(handler: HeartbeatHandler, *args: Any) -> DesiredWorkerState:
        # A stalled thread may return instructions from before the pause. They are like a delayed response, which
        # the next heartbeat corrects. So the pause must have lasted for the whole call.
        was_paused = checker.is_training_paused
        resumptions = checker.resumptions
        desired = answer_heartbeat(handler, *args)
        if was_paused and checker.resumptions == resumptions:
            checker.on_paused_heartbeat(desired, handler)
        return desired

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HeartbeatHandler, "on_worker_heartbeat", checked_heartbeat)
        patch.setattr(rollback, "switch_to_checkpoint", checked_switch)
        patch.setattr(ConcurrentShard, "_apply_push", checked_push)
        _observe(patch, ConcurrentShard, "lead", checker.on_lead)
        _observe(patch, ConcurrentShard, "roll_back", checker.on_lead)
        _observe(patch, ConcurrentShard, "fence", checker.on_fence)
        _observe(patch, LeaderRegistry, "_set_leaders", checker.on_routing)
        _observe(patch, barrier, "_wait_until_paused", checker.on_barrier)
        _observe(patch, ShardClient, "send_frame", checker.on_send)
        _observe(patch, Shard, "begin_seal", checker.layers.on_seal)
        _observe(patch, Shard, "snapshot_header", checker.layers.on_seal)
        _observe(patch, Shard, "push", checker.layers.on_push)
        _observe(patch, Shard, "_load_published_layers", checker.layers.on_publication)
        _observe(patch, Shard, "_replay_on_layers", checker.layers.on_replay)
        _observe(patch, Shard, "apply", checker.layers.on_standby_update)
        _observe(patch, Replica, "_publish", checker.layers.on_publish)
        for owner, name, after in (
            (SkipHistory, "ranges_after", checker.left_out.on_resume),
            (ShardVersion, "from_block", served.on_version),
            (concurrent_shard, "make_closing_block", served.on_live_base),
            (Replica, "_publish", served.on_publish),
            (CoordinatorClient, "replica_heartbeat", served.on_instructions),
            (replica_process.ReplicaProcess, "hello", served.on_heartbeat),
            (replica_process, "replica_status", served.on_status),
            (Replica, "_publish", checker.removals.on_publish),
            (CoordinatorClient, "replica_heartbeat", checker.removals.on_instructions),
            (replica_process.ReplicaProcess, "hello", checker.removals.on_heartbeat),
        ):
            _observe(patch, owner, name, after, with_result=True)
        yield checker


def _observe(
    patch: pytest.MonkeyPatch,
    owner: object,
    name: str,
    after: Callable[..., None],
    *,
    with_result: bool = False,
) -> None:
    """Call `after` with the same arguments, and optionally the result first, whenever a function returns."""
    method = getattr(owner, name)

    def observed(*args: Any) -> Any:
        result = method(*args)
        after(*([result] if with_result else []), *args)
        return result

    patch.setattr(owner, name, observed)
