"""Convert counts that are restored from checkpoints to Prometheus counters, which may only fall to zero.

A restore makes a count jump in either direction, although no work was done. Each series therefore exports the sum of
the increases between its readings. If a restore may lie between two readings, the later one adds nothing, and only
becomes the baseline for the next. A change of the job's generation is taken as the sign of a restore.

For example, a new job reads 10 and 30, rolls back, and reads 5 and 12. It exports 10, 30, 30 and 37.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from prometheus_client import Metric
    from prometheus_client.samples import Sample

    from trilith.cluster.status_page.snapshot import JobSnapshot


class _Series(NamedTuple):
    """The last reading of a count, and the value that was exported for it.

    generation: The job's generation at that reading, or None if a resumed job was still starting, so that the count
        may not have been restored yet.
    """

    reading: float
    exported: float
    generation: int | None


class MonotonicCounters:
    """The work done since this process started, as the sum of each count's increases. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._series: dict[tuple[str, ...], _Series] = {}
        # The families whose restored series have all been read, so that a new series holds only new work.
        self._complete: set[str] = set()

    def make_monotonic(self, family: Metric, job: JobSnapshot) -> Metric:
        """Replace the values of a counter family, and return it. Other families do not change."""
        if family.type == "counter":
            with self._lock:
                family.samples = [
                    sample._replace(value=self._accumulate(family.name, sample, job))
                    for sample in family.samples
                ]
                if job.status.phase != "starting":
                    self._complete.add(family.name)
        return family

    def _accumulate(self, family: str, sample: Sample, job: JobSnapshot) -> float:
        """Record a reading of one series, and return the value to export."""
        key = (sample.name, *sample.labels.values())
        count = sample.value
        status = job.status
        last = self._series.get(key)

        if last is None:
            # In a resumed job, a first reading includes earlier runs, unless the series has appeared since the start.
            # A shard's series never counts as new, because each shard reports its restored counts at a different time.
            is_new = family in self._complete and "shard" not in sample.labels
            exported = 0.0 if job.is_resumed and not is_new else count
        elif count == 0 and last.reading > 0:
            # The process is being restored. Keep the old baseline, or the restored count would look like new work.
            return last.exported
        elif _may_precede_restore(last, status.generation):
            exported = last.exported  # the reading only becomes the new baseline
        else:
            exported = last.exported + max(count - last.reading, 0)

        is_restoring = job.is_resumed and status.phase == "starting"
        generation = None if is_restoring else status.generation
        self._series[key] = _Series(count, exported, generation)
        return exported


def _may_precede_restore(last: _Series, generation: int) -> bool:
    """Return whether a restore, which can also move a count forward, may have happened since the last reading."""
    if last.generation is None:
        return True
    # A series that was still 0 after the start is exempt: its first increase counts in any generation.
    return last.reading != 0 and last.generation != generation
