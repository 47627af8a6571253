"""Ownership: which worker reads which partitions of the stream, at which generation."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.cluster.coordinator.pace import beat_s
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.parts import go_on
from trilith.ingest.sources.passes import pass_of, positions_in_all_passes
from trilith.ingest.sources.staged import staged
from trilith.ingest.stream.events import live, recognise, retained
from trilith.ps.stream import stage_of
from trilith.worker.heartbeat import Assignment
from trilith.worker.metrics.progressive import what_was_clicked

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.fleet import Fleet
    from trilith.cluster.coordinator.members import Members
    from trilith.cluster.coordinator.store import JobStore
    from trilith.ingest.stream.events import Source
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions, Stage
    from trilith.worker.state import WorkerState

# A worker that has not reported for so long has lost its partitions, whatever else it may be doing.
SILENT_S = 10.0
# Slow heartbeats get longer, so that two in a row may be lost.
_SILENT_BEATS = 5
# At first, workers come up one after another: not every one of them is a reason to deal anew.
_SETTLE_S = 3.0
# Partitions come and go seldom, and looking may mean listing a folder far away. Those of a live stream come
# with events that are to be learned now.
_LOOK_S, _LIVE_LOOK_S = 10.0, 1.0


@dataclass(frozen=True, slots=True)
class _Owner:
    """process: the one that was given it; another has none of it."""

    process: str
    assignment: Assignment


class Partitions:
    """What there is to read of a source. say: is told what is noteworthy of its files.

    staged: the source, if it has stages. stage: which one of them is read now; None: it has none. uneven: partitions of
    which some shards have learned more than others. Such a one is read even if it is gone by now: a worker counts what the
    others will never have. is_live: whether new ones may come.
    """

    def __init__(self, source: Source, say: Callable[[str], None]) -> None:
        self._source = source
        self._say = say
        self.staged = staged(source)
        self.stage: Stage | None = None if self.staged is None else "history"
        self.uneven: frozenset[str] = frozenset()
        self.is_live = live(source) is not None
        self.look_s = _LIVE_LOOK_S if self.is_live else _LOOK_S

    def names(self, known: Collection[str]) -> Sequence[str]:
        """All partitions by their names, of the present stage; known: names that are in use."""
        found = self.names_in(self.stage, known)
        return [*found, *sorted(self.uneven.difference(found))]

    def names_in(self, stage: Stage | None, known: Collection[str]) -> Sequence[str]:
        """The partitions of a stage; None: of a source that has none. Raises SourceError."""
        for note in recognise(self._source, known):
            self._say(note)
        if self.staged is not None and stage is not None:
            return self.staged.stage(stage).partitions()
        return self._source.partitions()

    def check(self) -> None:
        """Raise SourceError where history is to be learned, and there is none."""
        if self.staged is None or self.stage != "history":
            return
        if not self.staged.stage("history").partitions():
            raise SourceError("history", 0, "it holds no records; see stages.history")

    def take_up(self, positions: Positions, event_ts_us: int, passes: int) -> None:
        """Go on in the stage that a checkpoint has come to: whoever has learned of the live stream has all of history.

        event_ts_us: the largest event time that was learned from. Raises SpecError where it has learned with stages,
        and the job has none, or the other way round.
        """
        go_on(self._source, positions_in_all_passes(positions, passes), event_ts_us)
        stages = {None if found is None else found[0] for found in map(stage_of, positions)}
        if not stages:
            self.stage = None if self.staged is None else "history"
            return
        if (None in stages) == (self.staged is not None):
            how = (
                "without stages, and the job has them"
                if None in stages
                else "in stages, and the job has none"
            )
            raise SpecError(
                f"what the store holds was learned {how}: records would be learned twice. Change that back, or give the "
                "job a store of its own, with init_from to begin with this model"
            )
        if None not in stages:
            self.stage = "live" if "live" in stages else "history"
            recognise(self._source, list(positions))

    def keep(self, job: str, positions: Positions, passes: int) -> None:
        """Have a source that deletes old records keep what the job may read again: all from these positions on.

        Raises what ingest.stream.events.Retained.keep() raises.
        """
        source = retained(self._source)
        if source is not None:
            # A later pass begins anew; of a live stream there is but one.
            at = positions if passes == 1 or self.staged is not None else {}
            source.keep(job, {one: at.get(one, 0) for one in self._source.partitions()})


class Ownership:
    """Deals partitions out to the workers that are up. Orders may be read by any thread.

    store: draws the generations. is_fit: whether a worker's process may be given any.
    """

    def __init__(
        self,
        fleet: Fleet,
        members: Members,
        partitions: Partitions,
        store: JobStore,
        clock: Clock,
        is_fit: Callable[[int], bool],
    ) -> None:
        self._fleet = fleet
        self._members = members
        self._partitions = partitions
        self._store = store
        self._clock = clock
        self._is_fit = is_fit
        # Taken in this order. Listing what there is to read may take its time.
        self._listing, self._changing = threading.Lock(), threading.Lock()
        self._owners: dict[int, _Owner] = {}
        self._known: tuple[str, ...] = ()
        self._in_use: frozenset[str] = frozenset()
        self._looked_s: float | None = None
        self._began_s = clock.monotonic_s()
        self.skips: Skips = {}

    def of(self, worker: int, process: str) -> Assignment | None:
        """What a process is to read; None: nothing (yet)."""
        owner = self._owners.get(worker)
        return owner.assignment if owner is not None and owner.process == process else None

    def note_positions(self, positions: Positions) -> None:
        """These partitions have been read from: whoever has them goes on under the same names."""
        if not self._in_use.issuperset(positions):
            self._in_use |= {name for name in positions if pass_of(name) == 0}

    def owned(self) -> dict[str, int]:
        """The worker of each partition."""
        owners = self._owners
        return {p: w for w, owner in owners.items() for p in owner.assignment.partitions}

    @property
    def is_in_history(self) -> bool:
        """Whether what is given out is history, after which the live stream comes."""
        return self._partitions.stage == "history"

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to give out, and never will be: a file without a record, say."""
        return self._looked_s is not None and not self._known and not self._partitions.is_live

    def live(self) -> dict[int, str]:
        """The workers that are up, have reported of late, and run the job's code: their processes."""
        silent_s = max(SILENT_S, _SILENT_BEATS * beat_s(self._fleet.workers))
        return {
            worker: report.process
            for worker, report in sorted(self._members.heard_within(silent_s).items())
            if report.process == self._fleet.worker_process(worker) and self._is_fit(worker)
        }

    def review(self) -> list[int]:
        """Deal anew where it is needed; the workers that have been given something else.

        Raises FencedError, StoreUnavailableError; then all is as it was.
        """
        waited_s = self._clock.monotonic_s() - self._began_s
        if not self._owners and len(self.live()) < self._fleet.workers and waited_s < _SETTLE_S:
            return []
        self._look()
        with self._changing:
            return self._deal(self.live())

    def revoke(
        self, skips: Skips, state: WorkerState | None, *, stage: Stage | None = None
    ) -> None:
        """End all assignments. The next review() assigns every partition again, at a new generation.

        skips: the ranges to skip from now on. state: replaces all that workers have counted.
        stage: the stage to continue with, if the job has stages; None: the current one.
        Raises SourceError if the stage's partitions cannot be listed; then nothing has changed.
        """
        is_other = stage is not None and self._partitions.stage not in (None, stage)
        with self._listing if is_other else nullcontext(), self._changing:
            if is_other:
                self._known = tuple(sorted(self._partitions.names_in(stage, self._in_use)))
                self._looked_s = self._clock.monotonic_s()
            self.skips = dict(skips)
            self._members.reset(state, self._store.generation + 1)
            self._owners = {}
            if is_other:
                # Last: those who had finished one stage must never look as if they had finished the other.
                self._partitions.stage, self._partitions.uneven = stage, frozenset()

    def _look(self) -> None:
        with self._listing:
            now_s = self._clock.monotonic_s()
            if self._looked_s is None or now_s - self._looked_s >= self._partitions.look_s:
                self._known = tuple(sorted(self._partitions.names(self._in_use | set(self._known))))
                self._looked_s = now_s

    def _assignment(
        self, generation: int, own: tuple[str, ...], state: WorkerState | None, *, is_fresh: bool
    ) -> Assignment:
        # One that owned a part before may not have reported all it counted of that yet.
        continues = is_fresh and len(own) == len(self._known)
        if state is not None and not continues:
            # Metrics are counted from nothing then, so they are not sent.
            state = replace(state, metrics=what_was_clicked(state.metrics))
        return Assignment(generation, own, self.skips, state, continues, len(self._known))

    def _deal(self, live: dict[int, str]) -> list[int]:
        before = {
            worker: owner.assignment.partitions
            for worker, owner in self._owners.items()
            if live.get(worker) == owner.process
        }
        wanted = assign(self._known, live, before)
        changed = sorted(
            worker
            for worker, own in wanted.items()
            # A worker that has read all partitions alone must start to align with the others.
            if before.get(worker) != own
            or 0 < self._owners[worker].assignment.partitions_in_job == len(own) < len(self._known)
        )
        if not changed and self._owners.keys() <= wanted.keys():
            return []
        kept = {worker: self._owners[worker] for worker in wanted if worker not in changed}
        if changed:
            generation, state = self._store.draw(), self._members.merged()
            for worker in changed:
                given = self._assignment(
                    generation, wanted[worker], state, is_fresh=worker not in before
                )
                kept[worker] = _Owner(live[worker], given)
        self._owners = kept
        return changed


def assign(
    partitions: Collection[str], workers: Collection[int], before: Mapping[int, Sequence[str]]
) -> dict[int, tuple[str, ...]]:
    """Every partition to one of the workers, ascending; numbers differ by one at the most.

    before: what each had; no more partitions change hands than evenness asks for. The same arguments
    give the same answer. Without workers nobody has anything.
    """
    if not workers:
        return {}
    known, taken = set(partitions), set[str]()
    kept: dict[int, list[str]] = {}
    for worker in sorted(workers):
        own = sorted((set(before.get(worker, ())) & known) - taken)
        taken.update(own)
        kept[worker] = own
    least, more = divmod(len(known), len(kept))
    # Those that have most keep the places beyond the least.
    ranked = sorted(kept, key=lambda worker: (-len(kept[worker]), worker))
    room = {worker: least + (rank < more) for rank, worker in enumerate(ranked)}
    for worker, own in kept.items():
        del own[room[worker] :]
    given = {partition for own in kept.values() for partition in own}
    homeless = sorted(known - given, reverse=True)
    for worker in sorted(kept):
        while len(kept[worker]) < room[worker]:
            kept[worker].append(homeless.pop())
    return {worker: tuple(sorted(own)) for worker, own in kept.items()}
