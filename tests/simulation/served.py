"""The invariants of what replicas serve, checked whenever a replica's weights change or it reports."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from tests.simulation.challenger import NAME
from tests.simulation.layers import layer_counts
from tests.simulation.stream import TABLE, counts_for_shard, counts_in, expected_counts
from trilith.ps.store.formats.rows import bucket_ranges

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tests.simulation.cluster import Cluster
    from tests.simulation.invariants import Checker
    from tests.simulation.scheduler import Process
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaHeartbeat
    from trilith.serving.replica.freshness import ShardVersion
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica.shard_set import ShardSet
    from trilith.serving.replica_process import ReplicaProcess

HELD = "replicas serve the checkpoint of a pause or an alarm"
ONE_VERSION = "a replica serves the version that it reports"


class ServedChecker:
    """Observes the replicas of the job's own model and of the challenger.

    checks: how many served versions were compared with the stream.
    """

    def __init__(self, cluster: Cluster, checker: Checker) -> None:
        self.checks = 0
        self._cluster = cluster
        self._checker = checker
        self._scheduler = cluster.scheduler
        self._positions: dict[ShardVersion, Positions] = {}
        self._live_bases: set[tuple[int, int, int]] = set()
        # The checkpoints that a process was told to serve, or None once it was told that publishing is on.
        self._allowed: dict[Process, set[Cursor | None] | None] = {}

    def have_converged(self, skips: Skips) -> bool:
        """Return whether every replica serves the whole stream, and the challenger's newest checkpoint."""
        cluster, checker = self._cluster, self._checker
        with self._scheduler.atomic():
            leaders = [
                led.instance.program for led in cluster.coordinator.job.leaders.by_shard().values()
            ]
            if len(leaders) < cluster.coordinator.job.shard_count or None in leaders:
                return False
            positions = checker.expanded(leaders[0].hello().positions)
            if not cluster.stream.is_fully_read(positions, cluster.stream.partitions()):
                return False
            counts = expected_counts(positions, skips)
            if cluster.setup.memory_rows:
                counts = {fid: n for leader in leaders for fid, n in _counts_of(leader).items()}
            layers = set().union(
                *(layer_counts(leader._held_shard._shard.pull_dense()) for leader in leaders)
            )
            for process in (instance.program for instance in cluster.replica_instances):
                if (
                    process
                    and process.replica.ready
                    and layer_counts(process.replica.read({}).dense) != layers
                ):
                    return False
        newest = None if checker.newest is None else checker.newest.at
        return self._serve(None, counts) and self._serve_challenger(newest)

    def are_holds_respected(self) -> bool:
        """Return whether every replica serves the checkpoints of the pause or alarm, if there is one."""
        coordinator = self._cluster.coordinator
        if coordinator is None:
            return False
        state, counts = coordinator.job.publishing, self._checker.counts
        if state.is_enabled:
            return True
        if self._has_challenger() and not self._serve_challenger(state.others.get(NAME)):
            return False
        return state.checkpoint not in counts or self._serve(None, counts[state.checkpoint])

    def on_version(self, version: ShardVersion, block: Block) -> None:
        self._positions[version] = block.positions

    def on_live_base(self, last_piece: Block, *_: object) -> None:
        """A leader's base snapshot may already include some updates of the next version."""
        self._live_bases.add((last_piece.shard, last_piece.epoch, last_piece.sealed_us))

    def on_instructions(self, desired: DesiredReplicaState, *_: object) -> None:
        process = self._scheduler.current.process
        allowed = self._allowed.setdefault(process, set())
        if desired.publishing:
            self._allowed[process] = None
        elif allowed is not None:
            allowed |= {desired.checkpoint, *desired.other_checkpoints.values()}

    def on_publish(self, _: object, replica: Replica, shards: ShardSet) -> None:
        """Each shard has the rows of its version. A replica that starts during a hold serves nothing else."""
        checker, count = self._checker, len(shards)
        with self._scheduler.atomic():
            served = served_counts(replica, self._cluster.stream.lengths)
        # While the shard count changes, versions cannot describe the rows. on_status() covers that.
        if served is None or _is_resharding(shards):
            return
        self.checks += 1
        for version in replica.version().shards:
            if (version.shard, version.epoch, version.sealed_us) in self._live_bases:
                continue
            positions = checker.expanded(self._positions[version])
            found = counts_for_shard(served, version.shard, count)
            expected = (
                counts
                for skips in reversed(checker.skips)
                for counts in checker.possible_counts(positions, skips, version.shard, count)
            )
            if not any(checker.matches(found, counts) for counts in expected):
                self._scheduler.fail(
                    ONE_VERSION,
                    f"shard {version.shard} has {sum(found.values()):g} counts, which differs from its version {version.epoch}, at {positions}",
                )
        allowed = self._allowed.get(self._scheduler.current.process)
        if allowed is not None and not shards.interim:
            known = [checker.counts.get(at, served) for at in allowed if at is not None]
            if not any(self._are_equal(served, counts) for counts in known):
                self._scheduler.fail(HELD, "a new replica serves weights that are held back")

    def on_heartbeat(self, _: ReplicaHeartbeat, process: ReplicaProcess) -> None:
        """A replica that reports a held checkpoint serves exactly that checkpoint."""
        counts, lengths = self._checker.counts, self._cluster.stream.lengths
        with self._scheduler.atomic():
            for replica in filter(None, (process.replica, challenger_of(process))):
                at = replica.held_at
                if at in counts and not self._are_equal(
                    served_counts(replica, lengths), counts[at]
                ):
                    self._scheduler.fail(
                        HELD, f"a replica reports checkpoint {at}, but differs from it"
                    )

    def on_status(self, status: object, _: str, replica: Replica, *__: object) -> None:
        """A replica whose switch between two versions has failed says that it serves both."""
        error = status.last_error
        if error and replica._published.shards.interim and "mix of two" not in error:
            self._scheduler.fail(
                ONE_VERSION, f"a replica mixes versions, and reports only: {error}"
            )

    def _are_equal(self, served: Mapping[int, float] | None, counts: Mapping[int, float]) -> bool:
        return self._checker.removals.certain(served) == self._checker.removals.certain(counts)

    def _has_challenger(self) -> bool:
        newest = self._checker.newest
        return NAME in self._cluster.coordinator.models.names and bool(
            newest and newest.has_trained_model
        )

    def _serve_challenger(self, at: Cursor | None) -> bool:
        """Return whether the replicas serve this checkpoint of the challenger, and agree on the live model."""
        if not self._has_challenger():
            return True
        live, counts = self._cluster.coordinator.models.live_model, self._checker.counts
        return (
            at in counts
            and self._serve(NAME, counts[at])
            and all(
                instance.program.server.live == live for instance in self._cluster.replica_instances
            )
        )

    def _serve(self, model: str | None, counts: Mapping[int, float]) -> bool:
        with self._scheduler.atomic():
            processes = [instance.program for instance in self._cluster.replica_instances]
            replicas = (
                process and (challenger_of(process) if model else process.replica)
                for process in processes
            )
            lengths = self._cluster.stream.lengths
            return all(
                self._are_equal(served_counts(replica, lengths), counts) for replica in replicas
            )


def challenger_of(process: ReplicaProcess) -> Replica | None:
    """Return a process's copy of the challenger, if it has one."""
    followed = process._models and process._models._followed.get(NAME)
    return followed and followed.predictor.replica


def served_counts(replica: Replica | None, lengths: Mapping[str, int]) -> dict[int, float] | None:
    """Return the nonzero counts that a replica serves, or None if it is not ready."""
    if replica is None or not replica.ready:
        return None
    fids = list(expected_counts(lengths, {}))
    counts = replica.read({TABLE: np.array(fids, dtype=np.uint64)}).rows[TABLE][:, 0].tolist()
    return {fid: count for fid, count in zip(fids, counts, strict=True) if count}


def _is_resharding(shards: ShardSet) -> bool:
    ends = [buckets.end for buckets in bucket_ranges(len(shards))]
    return bool(shards.interim) and list(shards.interim) != ends


def _counts_of(server: object) -> dict[int, int]:
    return counts_in(server._held_shard._shard)
