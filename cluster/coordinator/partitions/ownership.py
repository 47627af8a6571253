"""Assign the stream's partitions to workers, with fencing tokens that lock out previous owners."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, ForeignFileError, SpecError
from trilith.base.units import RoutineMessage
from trilith.cluster.coordinator.pace import heartbeat_interval_s
from trilith.cluster.coordinator.partitions.parallelism import Parallelism, WorkerLimit
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.ordering.passes import (
    pass_number,
    positions_in_all_passes,
    strip_pass_suffix,
)
from trilith.ingest.sources.staged import StagedSource
from trilith.ps.store.names import retired_offset_files
from trilith.ps.store.records.partition_names import PartitionNames, read_partition_names
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.ps.stream import parse_stage_partition
from trilith.worker.metrics.progressive import state_kept_after_reset
from trilith.worker.reporting.heartbeat import Assignment

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.fleet import Fleet
    from trilith.cluster.coordinator.partitions.sharing import Sharing
    from trilith.cluster.coordinator.state.members import Members
    from trilith.cluster.coordinator.state.store import JobStore
    from trilith.ingest.stream.source import Source
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions, Stage
    from trilith.worker.accounting.state import WorkerState

# A worker that sends no heartbeat for this long loses its partitions.
SILENT_S = 10.0
# The timeout is also at least this many heartbeat intervals, so that a worker survives two lost heartbeats in a row.
_SILENT_BEATS = 5
# Workers start one after another, so wait this long for enough of them before the first assignment.
_SETTLE_S = 3.0
# How often to list the partitions, which may be slow. A live source is listed more often, to find new partitions soon.
_POLL_S = 10.0
_LIVE_POLL_S = 1.0
_SHUFFLED = (
    "records with equal event times or none are shuffled; to train in file order, set "
    "source.shuffle: false"
)


@dataclass(frozen=True, slots=True)
class _Owner:
    """An assignment and the process that received it. A restarted worker does not inherit it."""

    process: str
    assignment: Assignment


class Partitions:
    """The partitions of a job's data source. `notify` receives messages about the source's files.

    stage: "history" or "live" if the source has these two stages, else None.
    is_live: Whether new partitions may appear.
    uneven: Partitions in which some shards are behind others. Even if the source has deleted such a partition, a
        worker gets it, in order to count the records that those shards missed.
    drifting: Columns whose values change from the first records to the last. Shuffling hides that change from training.
    """

    def __init__(self, source: Source, notify: Callable[[str], None]) -> None:
        self.source = source
        self._notify = notify
        self.staged = source if isinstance(source, StagedSource) else None
        self.stage: Stage | None = None if self.staged is None else "history"
        self.uneven: frozenset[str] = frozenset()
        self.is_live = source.is_live
        self._has_reported_shuffle = False
        self.drifting: Sequence[str] = ()
        # The IDs of the topics that earlier runs have read.
        self._earlier_ids: Mapping[str, str] = {}
        self.poll_s = _LIVE_POLL_S if self.is_live else _POLL_S

    def names(self, known: Collection[str]) -> Sequence[str]:
        """Return the names of the partitions to train on now. `known` lists the names already in use."""
        listed = self.names_in_stage(self.stage, known)
        # The name of a shuffled file's partition includes the order in which its records are read.
        orders = (FilePart.from_name(name).order for name in listed)
        if not self._has_reported_shuffle and any(orders):
            self._has_reported_shuffle = True
            self._notify(RoutineMessage(_SHUFFLED))
            self.drifting = self.source.drifting_columns()

        # Add the uneven partitions of this stage that the source has deleted.
        deleted = sorted(self.uneven.difference(listed))
        return [*listed, *(name for name in deleted if _stage_of(name) == self.stage)]

    def names_in_stage(self, stage: Stage | None, known: Collection[str]) -> Sequence[str]:
        """Return the partitions of one stage (history or live), or all if None. Raises SourceError."""
        for note in self.source.match_partitions(known):
            self._notify(note)
        if self.staged is not None and stage is not None:
            self.staged.choose_boundary(stage)
            return self.staged.stage_source(stage).partitions()
        return self.source.partitions()

    def check_history_not_empty(self) -> None:
        """Raise SourceError if the job is in its history stage and the history is empty."""
        if self.staged is None or self.stage != "history":
            return
        if not self.staged.stage_source("history").partitions():
            raise SourceError(
                "history",
                0,
                "the historical data has no records; check stages.history in the job file",
            )

    def restore_starts(self, location: Location, positions: Positions) -> None:
        """Make a Kafka source use the same first offset for each partition as the job's earlier runs did.

        These offsets are part of the partition names that the store keeps. `positions` are the offsets to resume at.
        Raises StoreUnavailableError, or SourceError if the topic was recreated.
        """
        if not self.source.needs_saved_names:
            return
        try:
            saved = read_partition_names(location)
        except FileMissingError:
            return  # no names were saved: an earlier release wrote the store, or the job has not read yet
        except (CorruptFileError, ForeignFileError) as error:
            self._notify(f"{error}; partitions that were never trained on start as in a new job")
            return

        self.source.check_stream_ids(saved.stream_ids, dict.fromkeys(saved.names, 0) | positions)
        self.source.keep_starts(saved.names)
        self._earlier_ids = saved.stream_ids

    def names_to_save(self, names: Sequence[str]) -> PartitionNames:
        """Return the record that restore_starts() needs. Raises SourceError if the topic was recreated meanwhile."""
        return PartitionNames(names, {**self._earlier_ids, **self.source.stream_ids()})

    def resume_at(self, positions: Positions, event_ts_us: int, passes: int) -> None:
        """Resume reading at a checkpoint's stream offsets. `event_ts_us` is the last event time trained on.

        Raises SpecError if only one of the checkpoint and the job uses separate history and live stages.
        """
        self.source.resume(positions_in_all_passes(positions, passes), event_ts_us)
        stages = {_stage_of(name) for name in positions}
        if not stages:
            self.stage = None if self.staged is None else "history"
            return

        was_staged = None not in stages
        is_staged = self.staged is not None
        if was_staged != is_staged:
            how = (
                "in stages, but the job has none"
                if was_staged
                else "without stages, but the job has them"
            )
            raise SpecError(
                f"the stored model was trained {how}, so records would be trained on twice. Undo that "
                "change, or give the job a new store and use init_from to start from this model"
            )
        if was_staged:
            self.stage = "live" if "live" in stages else "history"
            self.source.match_partitions(list(positions))

    def retain_from(self, job: str, positions: Positions, passes: int) -> None:
        """Tell a source with a retention policy not to delete records at or after these offsets."""
        if self.source.has_retention:
            # With several passes, keep all records, because the next pass reads from offset 0. A job with a history
            # and a live stage is exempt, because it reads its live stream only once.
            offsets = positions if passes == 1 or self.staged is not None else {}
            self.source.retain_from(
                job,
                {partition: offsets.get(partition, 0) for partition in self.source.partitions()},
            )


def _stage_of(partition: str) -> Stage | None:
    """Return the stage that a partition's name shows, or None for a partition of a job without stages."""
    parsed = parse_stage_partition(partition)
    if parsed is None:
        return None
    stage, _, _ = parsed
    return stage


class PartitionOwnership:
    """The assignment of stream partitions to live workers. Any thread may read it.

    The assignment loop calls rebalance(), and rollbacks and the switch to the live stream call revoke(). Both replace
    `_owners` under `_lock` and never change it in place, so readers need no lock.

    store: Issues the fencing tokens.
    is_fit: Returns whether a worker may get partitions.
    active: The number of workers that own partitions, with the reason why the others are idle.
    returned: Input files that were deleted and have reappeared. After the deletion, their offsets moved from the shards
        to the store. No worker may read these files until the shards have the offsets again.
    """

    def __init__(
        self,
        fleet: Fleet,
        members: Members,
        partitions: Partitions,
        store: JobStore,
        clock: Clock,
        is_fit: Callable[[int], bool],
        parallelism: Parallelism,
        sharing: Sharing,
    ) -> None:
        self._parallelism = parallelism
        self._sharing = sharing
        self._fleet = fleet
        self._members = members
        self._partitions = partitions
        self._store = store
        self._clock = clock
        self._is_fit = is_fit

        # Acquire these locks in this order. Listing partitions may be slow.
        self._listing_lock = threading.Lock()
        self._lock = threading.Lock()
        self._owners: dict[int, _Owner] = {}
        # The partition names from the latest listing, those last saved to the store, and those that have offsets.
        self._known_partitions: tuple[str, ...] = ()
        self._saved_names = PartitionNames((), {})
        self._in_use: frozenset[str] = frozenset()
        # The time of the latest listing. None makes the next rebalance() list the partitions.
        self._polled_s: float | None = None
        self._began_s = clock.monotonic_s()

        # Offsets of deleted input files are *retired* to files in the store, which `_retired_files` names.
        self._retired_files: list[str] = []
        self._retired: set[str] = set()  # the retired partitions, without their pass suffixes
        self._retired_offsets: Positions = {}
        self.returned: set[str] = set()
        self.skips: Skips = {}
        self.active = WorkerLimit(0)
        self.is_stopping = False

    def assignment_for(self, worker: int, process: str) -> Assignment | None:
        """Return the assignment of a worker process, or None."""
        owner = self._owners.get(worker)
        return owner.assignment if owner is not None and owner.process == process else None

    def record_positions(self, positions: Positions) -> None:
        """Record the partition names that have offsets. The source must reuse these names, or the offsets are lost."""
        if not self._in_use.issuperset(positions):
            self._in_use |= {name for name in positions if pass_number(name) == 0}

    def record_offset_mismatch(self, uneven: frozenset[str]) -> None:
        """Record the partitions in which the shard leaders' offsets differ now. See Partitions.uneven."""
        self._partitions.uneven = uneven
        if not uneven.issubset(self._known_partitions):
            self._polled_s = None

    def partition_owners(self) -> dict[str, int]:
        """Return the worker that owns each partition, or one of those that take turns at it."""
        owners = self._owners
        return {
            partition: worker
            for worker, owner in owners.items()
            for partition in owner.assignment.partitions
        }

    def taking_turns(self) -> list[int]:
        """Return the workers that take turns at the same partitions, if any do."""
        return sorted(
            worker for worker, owner in self._owners.items() if owner.assignment.members > 1
        )

    def usable_workers(self, workers: int) -> WorkerLimit:
        """Return how many workers could train at once if the job had this many."""
        limit, _ = self._sharing.choose(self._known_partitions, self._parallelism, workers)
        return limit

    @property
    def is_in_history(self) -> bool:
        return self._partitions.stage == "history"

    @property
    def is_source_empty(self) -> bool:
        """Whether the source has no partitions and never will, as with an empty file."""
        return (
            self._polled_s is not None
            and not self._known_partitions
            and not self._partitions.is_live
        )

    def live_workers(self) -> dict[int, str]:
        """Return the process ID of each worker that is up, has reported recently, and runs the job's code."""
        silent_s = max(SILENT_S, _SILENT_BEATS * heartbeat_interval_s(self._fleet.workers))
        return {
            worker: report.process
            for worker, report in sorted(self._members.recent_heartbeats(silent_s).items())
            if report.process == self._fleet.worker_process(worker) and self._is_fit(worker)
        }

    def rebalance(self, must_wait: Callable[[set[str]], bool] = lambda _: False) -> list[int]:
        """Reassign partitions if necessary, and return the workers whose assignment changed.

        must_wait: Called with the source's current partitions. If it returns True, nothing is reassigned this time.
        Nothing changes if this raises FencedError or StoreUnavailableError.
        """
        examples, event_ts_us = self._members.progress()
        self._parallelism.observe(examples, event_ts_us)
        if self._fleet.workers > 1 and self._parallelism.needs_rate:
            self._parallelism.estimate_rate(self._members.merged_state())

        # Before the first assignment, give the workers time to start.
        waited_s = self._clock.monotonic_s() - self._began_s
        wanted_workers = self._parallelism.worker_limit(self._fleet.workers).workers
        if not self._owners and len(self.live_workers()) < wanted_workers and waited_s < _SETTLE_S:
            return []

        self._load_retired_offsets()
        self._poll_partitions()
        names = self._known_partitions
        if self._partitions.source.needs_saved_names:
            # After a topic is recreated this raises, so that no restarted worker reads it at the old offsets.
            to_save = self._partitions.names_to_save(names)
            if to_save != self._saved_names:
                self._store.save_partition_names(to_save)
                self._saved_names = to_save

        limit, takes_turns = self._sharing.choose(names, self._parallelism, self._fleet.workers)
        self.returned = self._retired.intersection(self._known_partitions)
        if must_wait(set(self._known_partitions)):
            return []

        with self._lock:
            if retired_offset_files(self._saved_positions()) != self._retired_files:
                return []  # a rollback has just made the result of _load_retired_offsets() outdated
            if self._known_partitions != names:
                return []  # `names` is outdated, as after a switch between the history and live stages
            live = self.live_workers()
            changed = self._rebalance_partitions(live, limit.workers, takes_turns=takes_turns)

        if not self.is_stopping:  # workers exit when the job stops, so do not report them as down
            is_short = len(live) < limit.workers
            self.active = WorkerLimit(len(live), "the others are down") if is_short else limit
        return changed

    def revoke(
        self,
        skips: Skips,
        state: WorkerState | None,
        *,
        stage: Stage | None = None,
        uneven: frozenset[str] = frozenset(),
        positions: Positions | None = None,
    ) -> None:
        """Take all partitions from the workers. The next rebalance() reassigns them with a new fencing token.

        skips: The offset ranges to skip from now on.
        state: Replaces the workers' accumulated metrics.
        stage: The stage (history or live) to continue with, or None to keep the current stage.
        uneven: The partitions in which the shards are now at different offsets.
        positions: The offsets to which the shards have returned. Their names hold the boundaries of the stages.
        Raises SourceError, without changing anything, if the stage's partitions cannot be listed.
        """
        changes_stage = stage is not None and self._partitions.stage not in (None, stage)
        staged = self._partitions.staged
        if staged is not None and positions:
            with self._listing_lock:
                self.record_positions(positions)
                changes_stage |= staged.restore_boundaries(positions) and stage is not None
        with self._listing_lock if changes_stage else nullcontext(), self._lock:
            if changes_stage:
                self._known_partitions = tuple(
                    sorted(self._partitions.names_in_stage(stage, self._in_use))
                )
                self._polled_s = self._clock.monotonic_s()
            self.skips = dict(skips)
            # Only future assignments have such a generation, so late heartbeats of the revoked ones are ignored.
            self._members.reset(state, self._store.generation + 1)
            self._owners = {}
            if changes_stage:
                # Set the stage last. Otherwise another thread could see the new stage with the old stage's finished
                # workers, and conclude that the new stage is finished.
                self._partitions.stage = stage
                self._partitions.uneven = frozenset()
            if uneven:
                self._partitions.uneven = uneven
                self._known_partitions = tuple(sorted(uneven.union(self._known_partitions)))

    def _saved_positions(self) -> Positions:
        newest = self._store.newest
        return {} if newest is None else newest.positions

    def _load_retired_offsets(self) -> None:
        """Reload the retired offsets if the newest checkpoint refers to other files, and then list the partitions again."""
        saved = self._saved_positions()
        files = retired_offset_files(saved)
        if files != self._retired_files:
            positions = load_retired_offsets(
                self._store.require_store("reading offsets").location, saved
            )
            self.record_positions(positions)
            self._retired_offsets = {
                partition: offset
                for partition, offset in positions.items()
                if partition not in saved
            }
            self._retired = set(map(strip_pass_suffix, self._retired_offsets))
            self._retired_files = files
            self._polled_s = None

    def _poll_partitions(self) -> None:
        with self._listing_lock:
            now_s = self._clock.monotonic_s()
            polled_s = self._polled_s
            if polled_s is None or now_s - polled_s >= self._partitions.poll_s:
                self._known_partitions = tuple(
                    sorted(self._partitions.names(self._in_use | set(self._known_partitions)))
                )
                self._polled_s = now_s

    def _build_assignment(
        self,
        generation: int,
        partitions: tuple[str, ...],
        state: WorkerState | None,
        *,
        is_fresh: bool,
    ) -> Assignment:
        """Create a worker's assignment.

        state: The merged offsets and metrics of all workers.
        is_fresh: Whether the worker's process had no assignment, and no group of workers that take turns has changed.
        """
        total = len(self._known_partitions) - len(self.returned)
        # A worker adds to the metrics in `state` only if it had no assignment and now gets all partitions. Otherwise it
        # counts from zero, because `state` may lack counts that the partitions' earlier owners have yet to report.
        continues = is_fresh and len(partitions) == total
        if state is not None and not continues:
            # Send only the state that the worker still needs, such as the popularity baseline's click counts.
            state = replace(state, metrics=state_kept_after_reset(state.metrics))
        retired = self._retired_offsets if partitions else {}
        return Assignment(
            generation,
            partitions,
            self.skips,
            state,
            continues=continues,
            partitions_in_job=total,
            retired=retired,
        )

    def _rebalance_partitions(
        self, live: dict[int, str], limit: int, *, takes_turns: bool
    ) -> list[int]:
        """Assign partitions to at most `limit` of the `live` workers, and return those with a new assignment."""
        # The partitions of each worker whose process is still the one that received them.
        before = {
            worker: owner.assignment.partitions
            for worker, owner in self._owners.items()
            if live.get(worker) == owner.process
        }

        ready = set(self._known_partitions) - self.returned
        wanted, rotation = _distribute(ready, live, before, limit, takes_turns=takes_turns)

        # Workers that take turns share one fencing token. If one joins or leaves, all of them need a new assignment.
        old_rotation = self.taking_turns()
        has_lost_member = not set(old_rotation).issubset(before)
        has_rotation_changed = rotation != old_rotation or has_lost_member
        regrouped = {*old_rotation, *rotation} if has_rotation_changed else set()

        def needs_assignment(worker: int) -> bool:
            if before.get(worker) != wanted[worker] or worker in regrouped:
                return True
            # A worker that owned all partitions until new ones appeared must now keep in step with the others.
            count = len(wanted[worker])
            owned_all = count > 0 and count == self._owners[worker].assignment.partitions_in_job
            return owned_all and count < len(ready)

        changed = sorted(filter(needs_assignment, wanted))
        are_all_owners_live = self._owners.keys() <= wanted.keys()
        if not changed and are_all_owners_live:
            return []

        owners = {worker: self._owners[worker] for worker in wanted if worker not in changed}
        if changed:
            generation = self._store.next_generation()
            state = self._members.merged_state()
            for worker in changed:
                assignment = self._build_assignment(
                    generation,
                    wanted[worker],
                    state,
                    is_fresh=worker not in before and not regrouped,
                )
                if worker in rotation:
                    assignment = replace(
                        assignment, member=rotation.index(worker), members=len(rotation)
                    )
                owners[worker] = _Owner(live[worker], assignment)
        self._owners = owners
        return changed


def _distribute(
    partitions: set[str],
    live: Collection[int],
    before: Mapping[int, Sequence[str]],
    limit: int,
    *,
    takes_turns: bool,
) -> tuple[dict[int, tuple[str, ...]], list[int]]:
    """Return the partitions of each live worker, and the workers that take turns, if any do.

    At most `limit` workers get partitions, preferably those that had some `before`. The others get an empty tuple.
    """
    active = sorted(live, key=lambda worker: not before.get(worker))[:limit]
    rotation = sorted(active) if takes_turns and partitions and len(active) > 1 else []

    wanted: dict[int, tuple[str, ...]] = dict.fromkeys(live, ())
    if rotation:
        wanted |= dict.fromkeys(rotation, tuple(sorted(partitions)))
    else:
        wanted |= assign_partitions(partitions, active, before)
    return wanted, rotation


def assign_partitions(
    partitions: Collection[str], workers: Collection[int], before: Mapping[int, Sequence[str]]
) -> dict[int, tuple[str, ...]]:
    """Distribute partitions evenly and deterministically over workers. Return each worker's partitions, sorted.

    Moves as few partitions as possible from the assignment `before`.
    """
    if not workers:
        return {}

    # Each worker starts with its earlier partitions. One that several workers shared goes to the first of them.
    known = set(partitions)
    taken = set[str]()
    kept: dict[int, list[str]] = {}
    for worker in sorted(workers):
        owned = sorted((set(before.get(worker, ())) & known) - taken)
        taken.update(owned)
        kept[worker] = owned

    # Cut each worker down to its quota. The workers that already have the most partitions get the remainder.
    least, remainder = divmod(len(known), len(kept))
    ranked = sorted(kept, key=lambda worker: (-len(kept[worker]), worker))
    quota = {worker: least + (rank < remainder) for rank, worker in enumerate(ranked)}
    for worker, owned in kept.items():
        del owned[quota[worker] :]

    # Fill the quotas with the other partitions, in the order of their names.
    assigned = {partition for owned in kept.values() for partition in owned}
    unassigned = sorted(known - assigned, reverse=True)
    for worker in sorted(kept):
        while len(kept[worker]) < quota[worker]:
            kept[worker].append(unassigned.pop())
    return {worker: tuple(sorted(owned)) for worker, owned in kept.items()}
