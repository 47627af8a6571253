"""Decide how many workers a job can use, so that each one trains on full batches (docs/design/parallel-training.md#workers)."""

from __future__ import annotations

from collections import deque
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from trilith.base import formatting
from trilith.worker.learning.alignment import MAX_DRIFT_S

if TYPE_CHECKING:
    from trilith.job.schema.train_section import TrainSection

# A young model changes too quickly for delayed gradients. It needs this many examples per worker, but within
# these numbers of batches.
_EXAMPLES, _FEWEST_BATCHES, _MOST_BATCHES = 1 << 18, 64, 1_024
# The stream's density counts as changed once this many consecutive samples of this many batches agree.
_SAMPLES, _SAMPLE_BATCHES = 3, 16


class WorkerLimit(NamedTuple):
    """A number of active workers, and the reason why any others are idle."""

    workers: int
    reason: str = ""


class Parallelism:
    """The limit on a job's active workers. `cpus` is given if the workers are threads of one process."""

    def __init__(self, train: TrainSection, cpus: int | None) -> None:
        self._train, self._cpus = train, cpus
        self._batch = batch = train.full_batch_size
        self._examples_per_worker = min(
            max(_EXAMPLES, _FEWEST_BATCHES * batch), _MOST_BATCHES * batch
        )
        self._drift_s = MAX_DRIFT_S if train.max_drift_s is None else train.max_drift_s
        self._examples = 0
        self._sample_start = 0, 0
        # Full batches per `_drift_s` of event time.
        self._samples: deque[float] = deque(maxlen=_SAMPLES)
        self._density = inf

    def observe(self, examples: int, event_ts_us: int) -> None:
        """Record the number of examples trained on, and their latest event time, or 0 if it is unknown."""
        self._examples, (first, first_us) = examples, self._sample_start
        batches, elapsed_s = (examples - first) / self._batch, (event_ts_us - first_us) / 1e6
        if first_us and 0 <= batches < _SAMPLE_BATCHES:
            return
        self._sample_start = examples, event_ts_us
        # The latest event time does not advance in later passes, however sparse the stream is.
        is_timed = elapsed_s > 0 or (elapsed_s == 0 and self._train.passes == 1)
        if first_us and batches > 0 and is_timed:
            self._samples.append(batches * self._drift_s / elapsed_s if elapsed_s else inf)
            self._density = min(max(self._density, min(self._samples)), max(self._samples))

    def worker_limit(self, workers: int, *, takes_turns: bool = False) -> WorkerLimit:
        """Return how many of the job's workers should own partitions now."""
        del takes_turns
        limits = [WorkerLimit(workers)]
        if self._train.active_workers == "all":
            return limits[0]
        if self._cpus is not None:
            limits.append(WorkerLimit(self._cpus, f"this process can use {self._cpus} CPU(s)"))
        if self._density < workers:
            need = f"{self._batch:,} examples per {formatting.format_elapsed(self._drift_s)} of event time"
            reason = f"the stream is sparse; each worker needs {need}"
            limits.append(WorkerLimit(_floor_power_of_two(self._density), reason))
        if self._examples < workers * self._examples_per_worker:
            active = _floor_power_of_two(self._examples / self._examples_per_worker)
            due = min(2 * active, workers) * self._examples_per_worker
            reason = f"the model is young; more workers start at {due:,} examples"
            limits.append(WorkerLimit(active, reason))
        return min(limits, key=lambda limit: limit.workers)


def _floor_power_of_two(workers: float) -> int:
    """Round down to a power of two, because each change interrupts the workers."""
    return 1 << max(int(workers), 1).bit_length() - 1
