"""Decide whether workers divide a stream's partitions, or take turns at all of them (docs/design/turns.md)."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from statistics import median_high, median_low
from typing import TYPE_CHECKING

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
        self._periods: dict[str, tuple[int, int] | None] = {}

    def choose(
        self, names: Sequence[str], parallelism: Parallelism, workers: int
    ) -> tuple[WorkerLimit, bool]:
        """Return how many workers should read these partitions, and whether they take turns."""
        limit = parallelism.worker_limit(workers)
        if workers == 1 or not names:
            return (limit if names else WorkerLimit(0, "the stream has no partitions yet")), False
        source, _ = source_for_partitions(self._source, names)
        is_live = source.is_live
        parallel = len(names) if is_live or self._are_parallel(source, names) else 1
        if parallel > limit.workers or parallel >= workers:
            return limit, False
        if obstacle := "add partitions to the live stream" if is_live else self._obstacle():
            found = "" if parallel == len(names) else ", which must be read together"
            reason = f"the stream has {len(names)} partition(s){found}; {obstacle}"
            return WorkerLimit(parallel, reason), False
        in_turns = parallelism.worker_limit(workers, takes_turns=True)
        return in_turns._replace(
            workers=max(in_turns.workers, parallel)
        ), in_turns.workers > parallel

    def _obstacle(self) -> str | None:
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
        """Return whether enough partitions overlap in time for separate workers to read them at once."""
        if not isinstance(self._event_time, EventTimeSpec):
            orders = (FilePart.from_name(name).order for name in names)
            return not any(order and order.mixes_files for order in orders)
        if len(names) == 1 or self._train.max_drift_s is not None:
            return True
        last = _SAMPLED_PARTITIONS - 1
        spread = {names[(len(names) - 1) * at // last] for at in range(last + 1)}
        sample = sorted(spread | {names[1]} if self._obstacle() else spread)
        for name in sample:
            if name not in self._periods:
                self._periods[name] = _first_period(source, name, self._event_time)
        if not (periods := [period for name in sample if (period := self._periods[name])]):
            return True
        # If workers cannot take turns, False would leave only one worker. So return True if any partitions overlap.
        if self._obstacle():
            return any(begin < end for (_, end), (begin, _) in pairwise(periods))
        begins, ends = zip(*periods, strict=True)
        together = sum(1 for b, e in periods if b < median_low(ends) and e > median_high(begins))
        return 2 * together > len(periods)


def _first_period(source: Source, name: str, spec: EventTimeSpec) -> tuple[int, int] | None:
    """Return the range [begin, end) of the event times in a partition's first chunk, if it has any."""
    with suppress(SourceError):  # the worker that reads the partition reports the error
        chunk = next(chunks := source.read(name, 0), None)
        close_stream(chunks)
        if chunk is not None and (times := parsable_event_times(chunk, spec, chunk.span.end)):
            return min(times), max(*times, min(times) + 1)
    return None
