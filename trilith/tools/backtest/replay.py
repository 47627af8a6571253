"""Replay a job's log online, and keep each example on disk with the features that it was served with."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.clock import thread_cpu_s
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.joiner.delayed import KNOWN, delay_column
from trilith.model.assembly.assemble import concat_batches
from trilith.model.batch import Batch, FidColumn

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable
    from pathlib import Path

    from trilith.base.arrays import F32, I64
    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.worker.stream.micro_batch import MicroBatch

# Small batches are collected, and written in groups of this many examples.
_WRITTEN_TOGETHER = 16_384


@dataclass(frozen=True, slots=True)
class ReplayedLog:
    """The examples of a replay, in the order of training. Large arrays are mapped from files.

    known_us: The time at which each label arrived. online: Each prediction, as it was served.
    behind_us: How much older each example is than the latest before it in its partition. Unlike the other arrays, it
        is sorted by partition and offset.
    labels, online: Those of the job's first label. weights: The weights for metrics, or None if all are 1.
    rejected: The number of invalid records.
    cpu_s: The CPU time to compute statistics, predict and train.
    """

    examples: Batch
    known_us: I64
    behind_us: I64
    labels: F32
    weights: F32 | None
    online: F32
    rejected: int
    cpu_s: float


def first_label_column(values: F32) -> F32:
    """Return the labels or predictions (float32[n] or [n, labels]) of the job's first label."""
    return values if values.ndim == 1 else values[:, 0]


def replay_log(
    plan: Plan, folder: Path, clock: Clock, stop: threading.Event, show: Callable[[str], None]
) -> ReplayedLog | None:
    """Train the job in one pass, and write its examples to `folder`. Return None if there are none.

    Raises the errors of LocalRun.run(), and RunError if the folder cannot hold the examples.
    """
    spill = _ExampleSpill(folder, show)
    once = replace(plan, train=replace(plan.train, passes=1))
    with LocalRun(once, clock=clock, serve=False, on_batch=spill.add) as run:
        progress = run.run(stop)
    return spill.finish(rejected=sum(progress.quarantined.values()))


def _compute_behind_us(event_us: I64, positions: I64) -> I64:
    """Return ReplayedLog.behind_us. `positions` holds partitions and offsets, int64[n, 2]."""
    partitions, offsets = positions.T
    order = np.lexsort((offsets, partitions))
    partition_starts = np.flatnonzero(np.diff(partitions[order])) + 1
    parts = np.split(event_us[order], partition_starts)
    return np.concatenate([np.maximum.accumulate(times) - times for times in parts])


class _ExampleSpill:
    """Appends each array of the examples to a file of its own."""

    def __init__(self, folder: Path, show: Callable[[str], None]) -> None:
        self._folder = folder
        self._show = show
        # The batches to write, each with its labels' arrival times and its (partition, offset) pairs.
        self._waiting: list[tuple[Batch, I64, I64]] = []
        self._partitions: dict[str, int] = {}
        self._examples = self._written = 0
        # For each file, an empty array with its type and row shape, and its number of rows.
        self._empty: dict[str, Any] = {}
        self._rows: dict[str, int] = {}
        # The latest batch that was written, which gives the names of the features and the sampling.
        self._last: Batch | None = None
        self._cpu_s = self._writing_s = 0.0

    def add(self, records: MicroBatch, batch: Batch, predictions: F32) -> None:
        """Record a trained batch. Runs in the worker's thread."""
        if not batch.size:
            return
        now_s = thread_cpu_s()
        self._cpu_s = now_s - self._writing_s  # the time in this method is not charged to training

        known_us = batch.event_ts_us
        if KNOWN in records.columns.schema.names:
            known_us = np.maximum(known_us, delay_column(records.columns, KNOWN))
        partition_numbers = [
            self._partitions.setdefault(name, len(self._partitions)) for name in records.partitions
        ]
        origins, offsets = records.sources()
        positions = np.column_stack([np.array(partition_numbers)[origins], offsets])
        self._waiting.append((replace(batch, served=predictions), known_us, positions))

        self._examples += batch.size
        self._show(f"training online: {self._examples:,} examples")
        if self._examples - self._written >= _WRITTEN_TOGETHER:
            self._flush_pending()
        self._writing_s += thread_cpu_s() - now_s

    def finish(self, *, rejected: int) -> ReplayedLog | None:
        self._flush_pending()
        if self._last is None:
            return None
        columns = {
            name: FidColumn(
                self._map_array(f"fids-{number}"),
                self._map_array(f"offsets-{number}"),
                self._map_array(f"weights-{number}"),
            )
            for number, name in enumerate(self._last.columns)
        }
        examples = Batch(
            self._examples,
            columns,
            self._map_array("dense"),
            self._map_array("event"),
            labels=self._map_array("labels"),
            weights=self._map_array("weights"),
            sampling=self._last.sampling,
        )

        labels = first_label_column(self._map_array("labels"))
        return ReplayedLog(
            examples=examples,
            known_us=self._map_array("known"),
            behind_us=_compute_behind_us(examples.event_ts_us, self._map_array("positions")),
            labels=labels,
            weights=examples.example_counts(labels),
            online=first_label_column(self._map_array("served")),
            rejected=rejected,
            cpu_s=self._cpu_s,
        )

    def _flush_pending(self) -> None:
        if not self._waiting:
            return
        batches, known_us, positions = zip(*self._waiting, strict=True)
        batch = self._last = concat_batches(batches)
        self._append_array("known", np.concatenate(known_us))
        self._append_array("positions", np.concatenate(positions))
        self._append_array("event", batch.event_ts_us)
        for name in ("dense", "labels", "weights", "served"):
            if (values := getattr(batch, name)) is not None:
                self._append_array(name, values)

        # A feature gets a file of offsets once a batch has lists. It holds a 0, and then the end of each example's
        # IDs in the file of IDs, so a batch's ends are shifted by the number of IDs written before it.
        for number, column in enumerate(batch.columns.values()):
            fids = f"fids-{number}"
            offsets = f"offsets-{number}"
            if column.offsets is not None and offsets not in self._rows:
                self._append_array(offsets, np.arange(self._written + 1))  # one ID each, so far
            if offsets in self._rows:
                self._append_array(offsets, self._rows.get(fids, 0) + np.cumsum(column.lengths))
            self._append_array(fids, column.fids)
            if column.weights is not None:
                self._append_array(f"weights-{number}", column.weights)

        self._waiting = []
        self._written = self._examples

    def _append_array(self, name: str, values: Any) -> None:
        self._empty[name] = values[:0].copy()
        self._rows[name] = self._rows.get(name, 0) + len(values)
        try:
            with (self._folder / name).open("ab") as file:
                file.write(values.tobytes())
        except OSError as error:
            raise RunError(
                f"the examples could not be written to {self._folder}: {error.strerror}; set TMPDIR to "
                "a folder with more space, or shorten the log with --max-examples"
            ) from error

    def _map_array(self, name: str) -> Any:
        """Map a file into memory, or return None if nothing was appended to it."""
        if name not in self._rows:
            return None
        empty = self._empty[name]
        shape = (self._rows[name], *empty.shape[1:])
        if 0 in shape:
            return np.empty(shape, empty.dtype)
        return np.asarray(np.memmap(self._folder / name, empty.dtype, "r", shape=shape))
