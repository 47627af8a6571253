"""A joiner as a process: reads both streams, writes examples, and may be killed at any instant.

1. Take records in and find what is due; so far only memory has changed.
2. Commit the state, the positions up to which records were taken, and the examples under the next sequence,
   in one transaction.
3. Append the examples to their partitions under that sequence.

A crash before 2 leaves the last commit: the same records are read again. After a crash between 2 and 3 the
next start appends the examples that were committed; after 3 it does so in vain, since the partitions have their
sequence. The commit also records how the examples are split, which a restart may change. So every example is written once, whatever the chunks in which records come the second time.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

import numpy as np

from trilith.base.clock import SystemClock
from trilith.ingest.arrow import concatenated
from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner.inputs import Inputs
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.outputs import Outputs
from trilith.ingest.joiner.records import AFTER_ALL, BEFORE_ALL, UNUSED_ITEM
from trilith.ingest.joiner.segments import Segments
from trilith.ingest.joiner.spec import REQUEST
from trilith.ingest.joiner.store import Changes, Era, JoinState, JoinStore
from trilith.ingest.stream.events import retained

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Sequence
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.ingest.joiner.records import Acted, JoinCounts
    from trilith.ingest.joiner.spec import JoinSpec
    from trilith.ingest.sink import EventSink
    from trilith.ingest.stream.events import Source

logger = logging.getLogger(__name__)

IMPRESSIONS, ACTIONS = "impressions", "actions"
# What waits for a commit at most: records taken in, and bytes of examples.
_MOST_UNSAVED, _MOST_UNWRITTEN_BYTES = 1 << 17, 32 << 20
# How often streams are told what is needed of them.
_KEEP_EVERY_S = 10.0
_TAKE_S = 0.05


@dataclass(frozen=True, slots=True)
class JoinPlan:
    """What to join, and how.

    folder: for the state, of this part alone. memory_bytes: how much the columns of waiting impressions may
    take in memory; the others are read from the folder when they are due. commit_every_s: how long an
    example waits at most to be written. lateness_us, idle_s, max_ahead_us: see Inputs.

    sink, more_sinks: one for each partition of the examples. partitioned_by: examples with the same value in this
    column share a partition. partitioner: see JoinState; if it is set, both sources are SharedSources.
    """

    spec: JoinSpec
    impressions: Source
    actions: Source
    sink: EventSink
    folder: Path
    memory_bytes: int = 256 << 20
    commit_every_s: float = 0.1
    lateness_us: int = 10_000_000
    idle_s: float = 10.0
    max_ahead_us: int = 300_000_000
    part: int = 0
    parts: int = 1
    more_sinks: Sequence[EventSink] = ()
    partitioned_by: str = REQUEST
    partitioner: str | None = None

    @property
    def consumer(self) -> str:
        """The name by which streams know who reads them, and sinks who writes."""
        return consumer_of(self.part, self.parts)


def run_joiner(plan: JoinPlan, stop: threading.Event, clock: Clock | None = None) -> JoinCounts:
    """Join until told to stop, or until both streams have ended. Raises what JoinerProcess raises."""
    with JoinerProcess(plan, clock) as process:
        return process.run(stop)


def consumer_of(part: int, parts: int) -> str:
    """See JoinPlan.consumer."""
    return "joiner" if parts == 1 else f"joiner-{part}-of-{parts}"


class JoinerProcess:
    """Joins from where the folder says; a context manager. One thread's own."""

    def __init__(self, plan: JoinPlan, clock: Clock | None = None) -> None:
        """Raises JoinStoreError if the folder is in use, or behind what was written."""
        self._plan = plan
        self._clock = SystemClock() if clock is None else clock
        self._store = JoinStore(plan.folder)
        self._outputs = Outputs([plan.sink, *plan.more_sinks])
        try:
            self._state, self._joiner = self._recover()
            self._sources = {IMPRESSIONS: plan.impressions, ACTIONS: plan.actions}
            self._inputs = Inputs(
                self._sources,
                self._state.positions,
                self._clock,
                newest_us=self._state.newest_us,
                lateness_us=plan.lateness_us,
                idle_s=plan.idle_s,
                max_ahead_us=plan.max_ahead_us,
                away_us=self._away_us(),
            )
        except BaseException:
            self._outputs.close()
            self._store.close()
            raise
        self._changes = Changes()
        self._unsaved = self._unwritten_bytes = 0
        self._keep()
        self._first_open = self._joiner.segments.newest
        self._committed_s = self._clock.monotonic_s()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def counts(self) -> JoinCounts:
        return self._joiner.counts

    @property
    def waiting(self) -> int:
        """How many impressions wait for their example."""
        return self._joiner.waiting

    @property
    def watermark_us(self) -> int:
        """The event time up to which it has joined."""
        return self._joiner.watermark_us

    @property
    def held_back_s(self) -> float:
        return self._inputs.held_back_s

    def run(self, stop: threading.Event, tell: Callable[[], object] | None = None) -> JoinCounts:
        """Join until told to stop, or until both streams have ended. tell: called now and then.

        Raises ingest.errors.SourceError, SinkError and JoinStoreError; a new start goes on from there.
        """
        while not stop.is_set() and self.advance():
            if tell is not None:
                tell()
        self.commit()
        self._store.settle()
        self._keep()
        return self.counts

    def advance(self) -> bool:
        """Take what comes next, and commit if it is time; False: both streams have ended."""
        taken = self._inputs.take(_TAKE_S)
        records = {} if taken is None else {taken.stream: taken.chunk.columns}
        watermark_us = self._inputs.watermark_us()
        joined = self._joiner.step(  # 1
            records.get(IMPRESSIONS), records.get(ACTIONS), watermark_us, self._inputs.latest_us
        )
        self._changes.add(joined)
        if joined.examples is not None:
            self._unwritten_bytes += joined.examples.nbytes
        self._unsaved += 0 if taken is None else taken.chunk.span.end - taken.chunk.span.begin
        now_s = self._clock.monotonic_s()
        is_time = now_s >= self._committed_s + self._plan.commit_every_s
        if (
            self._unsaved >= _MOST_UNSAVED
            or self._unwritten_bytes >= _MOST_UNWRITTEN_BYTES
            or (is_time and (self._unsaved or self._unwritten_bytes))
        ):
            self.commit()
        return not self._inputs.have_ended or self._joiner.watermark_us < AFTER_ALL

    def commit(self) -> None:
        """Save what was taken in, and write what is due. After an error only close() is of use."""
        changes, joiner = self._changes, self._joiner
        examples = concatenated(changes.examples) if changes.examples else None
        era = replace(self._state.eras[-1], watermark_us=joiner.watermark_us)
        state = replace(
            self._state,
            positions=self._inputs.positions,
            newest_us=self._inputs.newest_us,
            watermark_us=joiner.watermark_us,
            sequence=self._state.sequence + (examples is not None),
            counts=replace(joiner.counts),
            eras=(*self._state.eras[:-1], era),
        )
        self._store.commit(  # 2
            state,
            changes,
            examples,
            newest=joiner.segments.newest,
            full=list(joiner.segments.full(self._first_open)),
            oldest_us=joiner.oldest_us,
        )
        if examples is not None:
            self._append(examples, state)  # 3
        self._state, self._changes = state, Changes()
        self._unsaved = self._unwritten_bytes = 0
        self._first_open = joiner.segments.newest
        joiner.segments.forget(self._plan.memory_bytes)
        self._committed_s = self._clock.monotonic_s()
        if self._committed_s >= self._kept_s + _KEEP_EVERY_S:
            self._keep()

    def _append(self, examples: pa.RecordBatch, state: JoinState) -> None:
        self._outputs.append(examples, state.sequence, state.partitions, state.partitioned_by)

    def _keep(self) -> None:
        """Let streams delete what is not needed any more."""
        self._kept_s = self._clock.monotonic_s()
        for name, source in self._sources.items():
            keeper = retained(source)
            if keeper is not None:
                keeper.keep(self._plan.consumer, self._state.positions.get(name, {}))

    def close(self) -> None:
        """Stop reading and give the folder back; what was not committed is taken in again next time."""
        self._inputs.close()
        self._outputs.close()
        self._store.close()

    def _away_us(self) -> int:
        """Since the last commit, and by how much a pause before that still held windows open."""
        state, away_us = self._state, max(0, self._clock.now_us() - self._store.written_us)
        if state.watermark_us == BEFORE_ALL:
            return away_us
        return away_us + max(0, state.newest_us - state.watermark_us - self._plan.lateness_us)

    def _recover(self) -> tuple[JoinState, Joiner]:
        """The state as of the last commit, whose examples are in the sink then."""
        plan, saved = self._plan, self._store.state()
        state = JoinState(partitioner=plan.partitioner) if saved is None else saved
        examples, outputs = self._store.examples(), self._outputs
        if state.partitioner != plan.partitioner:
            raise JoinStoreError(
                f"{plan.folder} shares requests between joiners by {state.partitioner or 'xxh3'}, not by "
                f"{plan.partitioner or 'xxh3'}; restore join.kafka.partitioner, or join into a new stream"
            )
        if state.partitions > len(outputs):
            raise JoinStoreError(
                f"{plan.folder} wrote {state.partitions} partitions of examples, but only {len(outputs)} are open; "
                "restore the missing ones, or join into a new stream"
            )
        if outputs.last_sequence > state.sequence:
            raise JoinStoreError(
                f"{plan.folder} is behind the examples: these have sequence {outputs.last_sequence}, the state "
                f"{state.sequence}. Give the joiner the folder it had, or a new stream for its examples"
            )
        if examples is not None:
            self._append(examples, state)
        state = replace(state, partitions=len(outputs), partitioned_by=plan.partitioned_by)
        # Shared sources pass on only this joiner's records.
        share = (plan.part, plan.parts) if plan.partitioner is None else (0, 1)
        joiner = restored(plan.spec, state, self._store, *share)
        return with_era(state, plan.spec, joiner.segments.newest), joiner


def restored(spec: JoinSpec, state: JoinState, store: JoinStore, part: int, parts: int) -> Joiner:
    """A joiner that goes on from a state. Windows may have changed since: what was written stays so."""
    joiner = Joiner(spec, Segments(store.payload), part=part, parts=parts)
    joiner.counts, joiner.watermark_us = replace(state.counts), state.watermark_us
    acted = []
    for number, shown, actions in store.segments():
        # Those of which it is a part; it came in the first one.
        eras = [era for era in state.eras if era.covers(number)]
        written = np.logical_or.reduce([era.written(shown.shown_us) for era in eras])
        ended = np.logical_or.reduce([era.ended(shown.shown_us) for era in eras])
        joiner.restore_shown(shown, written, ended)
        acted.append(_renumbered(actions, eras[0].labels, spec))
    for actions in acted:
        joiner.restore_acted(actions)
    joiner.restore_told()
    return joiner


def _renumbered(actions: Acted, labels: Sequence[str], spec: JoinSpec) -> Acted:
    """Actions by the numbers that their labels have now; those of labels that are gone go as well."""
    names = [label.name for label in spec.labels]
    if names == [*labels]:
        return actions
    now = np.arange(256)
    now[:UNUSED_ITEM] = -1
    now[: len(labels)] = [names.index(name) if name in names else -1 for name in labels]
    numbers = now[actions.labels]
    return actions._replace(labels=numbers.astype(np.uint8)).where(numbers >= 0)


def with_era(state: JoinState, spec: JoinSpec, segment: int) -> JoinState:
    """A state to go on from with these windows and labels. segment: the first new one."""
    labels = tuple(label.name for label in spec.labels)
    new = Era(spec.write_us, spec.close_us, labels, state.watermark_us)
    if state.eras and replace(state.eras[-1], watermark_us=state.watermark_us) == new:
        return state
    ended = [replace(era, end=segment if era.end is None else era.end) for era in state.eras]
    return replace(state, eras=(*ended, new))
