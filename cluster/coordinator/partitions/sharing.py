"""Decide whether workers divide a stream's partitions, or take turns at all of them (docs/design/turns.md)."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from statistics import median_high, median_low
from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.coordinator.partitions.parallelism import WorkerLimit
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.staged import source_for_partitions
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.event_times import parsable_event_times
from trilith.model.assembly.event_time import EventTimeSpec

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.partitions.parallelism import Parallelism
    from trilith.ingest.stream.source import Source
    from trilith.model.assembly.event_time import OffsetClock
    from trilith.worker.settings import TrainingSettings

_SAMPLED_PARTITIONS = 5


class _Period(NamedTuple):
    """A half-open range of event times."""

    begin_us: int
    end_us: int


class Sharing:
    """Chooses between separate partitions for each worker and taking turns, whichever keeps more workers busy."""

    def __init__(
        self,
        source: Source,
        train: TrainingSettings,
        event_time: EventTimeSpec | OffsetClock | None,
    ) -> None:
        self._source = source
        self._train = train
        self._event_time = event_time
        self._periods: dict[str, _Period | None] = {}

    def choose(
        self, names: Sequence[str], parallelism: Parallelism, workers: int
    ) -> tuple[WorkerLimit, bool]:
        """Return how many workers should read these partitions, and whether they take turns."""
        limit = parallelism.worker_limit(workers)
        if not names:
            return WorkerLimit(0, "the stream has no partitions yet" if workers else ""), False
        if workers == 1:
            return limit, False

        source, _ = source_for_partitions(self._source, names)
        is_live = source.is_live
        # The number of workers that could read separate partitions at once. If it is not the bottleneck, taking turns
        # gains nothing.
        separate_readers = len(names) if is_live or self._are_parallel(source, names) else 1
        if separate_readers > limit.workers or separate_readers >= workers:
            return limit, False

        obstacle = "add partitions to the live stream" if is_live else self._obstacle_to_turns()
        if obstacle:
            remark = "" if separate_readers == len(names) else ", which must be read together"
            reason = f"the stream has {len(names)} partition(s){remark}; {obstacle}"
            return WorkerLimit(separate_readers, reason), False

        in_turns = parallelism.worker_limit(workers, takes_turns=True)
        if in_turns.workers > separate_readers:
            return in_turns, True
        return WorkerLimit(separate_readers, in_turns.reason), False

    def _obstacle_to_turns(self) -> str | None:
        """Return why the workers cannot take turns, and what to change, or None if they can."""
        train = self._train
        advice = "needs one file per worker, so split the log by user"
        # A delayed label must reach the worker that holds its example.
        if train.delay is not None:
            return f"a label delay {advice}"
        # A duplicate is often in the very next batch, whose worker would not have seen the original yet.
        if train.unique is not None:
            return f"dropping duplicate events {advice}"
        if train.early_stopping and train.passes > 1:
            return f"early stopping {advice}, or set train.early_stopping: false"
        return None

    def _are_parallel(self, source: Source, names: Sequence[str]) -> bool:
        """Return whether enough partitions overlap in time for separate workers to read them at once.

        For example, the files of a log that is split by user overlap, and the files of consecutive days do not.
        """
        # Without event times, any partitions can be read at once, unless a shuffle mixes the records of several files.
        if not isinstance(self._event_time, EventTimeSpec):
            orders = (FilePart.from_name(name).order for name in names)
            return not any(order and order.mixes_files for order in orders)
        if len(names) == 1 or self._train.max_drift_s is not None:
            return True
        periods = self._sample_periods(source, names, self._event_time)
        if not periods:
            return True

        # If workers cannot take turns, False would leave only one worker. So return True if any partitions overlap.
        if self._obstacle_to_turns():
            return any(second.begin_us < first.end_us for first, second in pairwise(periods))

        # Otherwise, more than half of the sampled periods must overlap with the median period.
        begin_us = median_high(period.begin_us for period in periods)
        end_us = median_low(period.end_us for period in periods)
        overlapping = sum(
            period.begin_us < end_us and period.end_us > begin_us for period in periods
        )
        return 2 * overlapping > len(periods)

    def _sample_periods(
        self, source: Source, names: Sequence[str], spec: EventTimeSpec
    ) -> list[_Period]:
        """Return the first periods of evenly spaced partitions, in the order of their names."""
        steps = _SAMPLED_PARTITIONS - 1
        sample = {names[(len(names) - 1) * step // steps] for step in range(_SAMPLED_PARTITIONS)}
        if self._obstacle_to_turns():
            sample.add(names[1])  # so that two neighbors are compared

        periods = []
        for name in sorted(sample):
            if name not in self._periods:
                self._periods[name] = _first_period(source, name, spec)
            periods.append(self._periods[name])
        return [period for period in periods if period is not None]


def _first_period(source: Source, name: str, spec: EventTimeSpec) -> _Period | None:
    """Return the range of the event times in a partition's first chunk, if it has any."""
    with suppress(SourceError):  # the worker that reads the partition reports the error
        chunks = source.read(name, 0)
        chunk = next(chunks, None)
        close_stream(chunks)
        times = [] if chunk is None else parsable_event_times(chunk, spec, chunk.span.end)
        if times:
            # A period lasts at least 1 us, so that two chunks with one and the same event time overlap.
            begin_us = min(times)
            return _Period(begin_us, max(*times, begin_us + 1))
    return None
