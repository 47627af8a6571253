"""Move the offsets of deleted input files from the shards to the store, and back if they return (docs/design/checkpoints.md#retention).

Shards keep an offset for every file that they have trained on. To *retire* the offsets of files that the source no
longer lists, the coordinator writes them to a file in the store. Each move first expands the earlier retired offsets,
and then retires those that are still unlisted. This also restores the offsets of files that have returned.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import OperationCancelledError, PsError
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.operations.rollback import switch_to_checkpoint
from trilith.cluster.coordinator.operations.snapshot import commit_current_state
from trilith.ingest.sources.ordering.passes import (
    partition_name_in_pass,
    pass_number,
    strip_pass_suffix,
)
from trilith.ps.store.names import retired_offsets_name
from trilith.ps.store.records.retired import load_retired_offsets, write_retired_offsets
from trilith.ps.stream import has_fingerprint

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions

# Retiring pauses training for two checkpoints, so it waits until this many offsets are unused.
_FEWEST = 100
# No partitions are assigned during an attempt, so it gives up soon, and backs off.
_WAIT_S = 5.0
_LONGEST_RETRY_S = 600.0
_OPERATION = "moving the offsets of deleted input files"


class OffsetRetirement:
    """Retires offsets by a rollback to the present that changes no weights, and is therefore atomic."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._job = coordinator.job
        self._next_s = self._job.clock.monotonic_s()
        self._retry_s = _WAIT_S

    def step(self, listed: set[str]) -> bool:
        """Retire or restore offsets if that is due. Return whether assigning the `listed` partitions must wait.

        It must wait if a move is due but a shard has no leader, and after a move, which has changed the retired offsets.
        A failed move raises its PsError, unless it was canceled, and is retried after a growing delay.
        """
        job = self._job
        newest = self._job.store.newest
        if newest is None or not listed or job.clock.monotonic_s() < self._next_s:
            return False

        # A replay with delayed labels needs the offsets to delete its served values.
        must_retire = (
            job.plan.train.delay is None
            and len(_unlisted_partitions(newest.positions, listed)) >= _FEWEST
        )
        must_restore = bool(job.ownership.returned)
        if not must_retire and not must_restore:
            return False
        if not job.leaders.routing_table.has_all_leaders:
            return True

        try:
            # Commit first, because workers must not pause for a store that is down.
            self._coordinator.checkpoints.commit()
            self._move_offsets(listed)
        except PsError as error:
            self._next_s = job.clock.monotonic_s() + self._retry_s
            self._retry_s = min(2 * self._retry_s, _LONGEST_RETRY_S)
            if not isinstance(error, OperationCancelledError):
                raise
            return False

        self._retry_s = _WAIT_S
        job.lifecycle.woken.set()
        return True

    def _move_offsets(self, listed: set[str]) -> None:
        """Pause the job, and switch to a checkpoint that differs only in its offsets."""
        coordinator = self._coordinator
        job = self._job
        with (
            coordinator.operations.track(_OPERATION) as operation,
            coordinator.operations.hold_operation_lock(operation, state=None, timeout_s=_WAIT_S),
            paused_workers(job, _OPERATION, _WAIT_S, operation),
            coordinator.leadership.suspend_elections(_WAIT_S, operation),
            coordinator.checkpoints.block_checkpoints(operation),
        ):
            present = commit_current_state(coordinator, operation)
            target = self._write_rollback_target(present, listed)
            stage = None  # keep the current stage of the stream
            switch_to_checkpoint(
                coordinator, target, present, job.ownership.skips, stage, operation
            )

    def _write_rollback_target(self, present: Manifest, listed: set[str]) -> Manifest:
        """Write the retired offsets, and return a rollback target that has their sums instead."""
        store = self._job.store.require_store(_OPERATION)
        state = self._job.members.merged_state()
        file = retired_offsets_name(store.next_generation())

        positions = Counter(load_retired_offsets(store.location, present.positions))
        retired = {name: positions.pop(name) for name in _unlisted_partitions(positions, listed)}
        write_retired_offsets(store.location, file, retired)

        # One partition per pass, named after the file, holds the sum of the retired offsets.
        for name, offset in retired.items():
            positions[partition_name_in_pass(file, pass_number(name))] += offset
        worker = present.worker if state is None else state.without_partitions(retired).encode()
        # A target without shards tells the leaders to keep their weights.
        return replace(present, shards=(), positions=dict(positions), worker=worker)


def _unlisted_partitions(positions: Positions, listed: set[str]) -> list[str]:
    """Return the partitions of input files that the source no longer lists, except the last one by name.

    That one stays in the shards, so that their offsets still show whether the job is in its history or live stage.
    """
    unlisted = (name for name in positions.keys() - listed if strip_pass_suffix(name) not in listed)
    # Only the partitions of files have a fingerprint of their contents.
    files = sorted(filter(has_fingerprint, unlisted))
    return files[:-1]
