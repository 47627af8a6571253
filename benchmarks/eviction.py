"""Compare the training speed of a full table that evicts with that of a table below its limit.

    python -m benchmarks.eviction [--quick] [--json FILE]      (takes about two minutes and 5 GB of memory)

A factorization machine with default settings and ten ID features trains on one shard with 10 million rows, or 100,000 with
--quick. A tenth of the IDs in each batch are new. The others are IDs that the table holds, drawn by Zipf's law. Before the
timed rounds, a full table has evicted as many rows as it holds. Rounds alternate, and exclude feature extraction and syncs.

Each metric starts with the grain and the batch size, such as example4096 or batch64. LIMIT is memory (`train.memory`) or
capacity (`capacity_rows`).

LIMIT_speed: the speed of the training step, relative to the table below its limit.
LIMIT_shard_speed: the same for only the shard's pulls and pushes, with per-batch updates.
LIMIT_new_share: the share of IDs that got a new row. It exceeds a tenth if evicted IDs return.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import json
import math
import time
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from benchmarks.harness import finish, medians, notify, parse_options, seconds
from trilith.base.clock import SystemClock
from trilith.job import parse_job
from trilith.job.spec_builder import build_spec
from trilith.model.fids import IDENTITY_BITS
from trilith.ps.client import RoutingClient
from trilith.ps.shard.shard import Shard
from trilith.ps.table.memory import row_bytes
from trilith.worker.learner_factory import LearnerFactory, ModelParts
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.settings import TrainingSettings
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import prepare_batches

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from benchmarks.harness import Figures
    from trilith.base.arrays import F32, I64, U64
    from trilith.job.model_spec import ModelSpec
    from trilith.ps.messages import Push, PushReceipt
    from trilith.worker.learning.learners import Ready

FEATURES = [f"C{number}" for number in range(1, 11)]
NEW_SHARE = 0.1
ROUNDS = 3
LARGE_BATCH = 4_096
# The warm-up has mostly new IDs, because a tenth would need minutes to replace the rows of a table.
_WARM_UP_NEW_SHARE = 0.9
# A round trains on one example for this many rows of the table, but on at most this many batches.
_ROWS_PER_EXAMPLE = 64
_MOST_BATCHES = 1_000
_EXAMPLE_INTERVAL_US = 1_000
_START_US = 1_700_000_000_000_000


class TimedShard(Shard):
    """A shard that adds up the time of its pulls and pushes."""

    busy_s = 0.0

    def pull(self, fids: Mapping[str, U64]) -> dict[str, F32]:
        began_s = time.perf_counter()
        rows = super().pull(fids)
        self.busy_s += time.perf_counter() - began_s
        return rows

    def push(self, push: Push) -> PushReceipt:
        began_s = time.perf_counter()
        receipt = super().push(push)
        self.busy_s += time.perf_counter() - began_s
        return receipt


class Round(NamedTuple):
    """The time of a round's training steps, the shard's part of it, and the share of IDs that got a new row."""

    steps_s: float
    shard_s: float
    new_share: float


def model_spec(grain: str, *, memory: int | None = None, capacity: int | None = None) -> ModelSpec:
    job = {
        "job": "bench",
        "source": {"format": "synthetic", "records": 1},
        "label": {"column": "click"},
        "features": [{"name": name, "kind": "categorical"} for name in FEATURES],
        "model": {"kind": "fm"},
        "tables": {"default": {"capacity_rows": capacity}},
        "train": {"grain": grain, "memory": memory},
    }
    return build_spec(parse_job(json.dumps(job)))


class Trainer:
    """A worker's learner, its shard, and a synthetic stream whose new IDs count up from 0 in each feature."""

    def __init__(self, spec: ModelSpec) -> None:
        self._examples = spec.examples
        self._shard = TimedShard(spec.shards[0])
        self.table = self._shard.table("default")

        parts = ModelParts(spec.examples.features.layout, spec.shards)
        settings = TrainingSettings(grain=spec.train.grain)
        stages = StageTimer(SystemClock())
        self._factory = LearnerFactory(spec.make_model(), parts, settings, stages)
        self._learner = self._factory.make_learner(RoutingClient([self._shard]))

        self._rng = np.random.default_rng(1)
        self._offset = 0
        self._next_ids = [0] * len(FEATURES)
        # Each feature's IDs by falling popularity. During the warm-up, these are all earlier IDs in their order.
        self._known_ids: list[I64] | None = None

    @property
    def _created_rows(self) -> int:
        return self.table.counter().rows_admitted

    def warm_up(self, created_rows: int) -> None:
        """Train until the table has created this many rows. From then on, only IDs that it holds count as known."""
        while self._created_rows < created_rows:
            self.train(1, LARGE_BATCH, _WARM_UP_NEW_SHARE)

        fids = np.sort(self._shard.list_fids(["default"])).astype(np.int64)
        slot_starts = 1 + np.flatnonzero(np.diff(fids >> IDENTITY_BITS))
        self._known_ids = np.split(fids & ((1 << IDENTITY_BITS) - 1), slot_starts)

    def train(self, batches: int, batch_size: int, new_share: float) -> Round:
        """Train on new batches, and time the steps without the preparation of their batches."""
        created_before = self._created_rows
        self._shard.busy_s = 0.0

        stream = self._stream(batches, batch_size, new_share)
        prepared = prepare_batches(stream, self._examples)
        ready_batches = self._factory.prepare_batches(prepared, self._learner)
        steps_s = sum(seconds(self._step, ready) for ready in ready_batches)
        self._shard.clear_removed_fids()

        id_count = batches * batch_size * len(FEATURES)
        return Round(steps_s, self._shard.busy_s, (self._created_rows - created_before) / id_count)

    def _step(self, ready: Ready) -> None:
        self._learner.enqueue(ready)
        self._learner.train_next()
        self._learner.collect()

    def _stream(self, batches: int, batch_size: int, new_share: float) -> Iterator[MicroBatch]:
        for _ in range(batches):
            begin = self._offset
            end = self._offset = begin + batch_size
            offsets = np.arange(begin, end)
            times_us = _START_US + _EXAMPLE_INTERVAL_US * offsets

            ids = [
                self._draw_ids(feature, batch_size, new_share) for feature in range(len(FEATURES))
            ]
            logits = np.sin(ids[0]) + np.sin(ids[1]) * np.sin(ids[2]) - 1
            clicks = self._rng.logistic(size=batch_size) < logits
            records = pa.record_batch([*map(pa.array, (*ids, clicks))], [*FEATURES, "click"])
            yield MicroBatch(begin, end, ("bench",), (begin,), None, offsets, records, times_us)

    def _draw_ids(self, feature: int, batch_size: int, new_share: float) -> I64:
        """Return one feature's IDs for a batch."""
        next_id = self._next_ids[feature]
        new_ids = np.arange(next_id, next_id + round(new_share * batch_size))
        self._next_ids[feature] += len(new_ids)

        known = None if self._known_ids is None else self._known_ids[feature]
        known_count = next_id + 1 if known is None else len(known)
        # The logarithm of the rank is uniform, so the probability of a rank is about proportional to its inverse.
        exponents = self._rng.random(batch_size - len(new_ids))
        ranks = (known_count**exponents).astype(np.int64) - 1
        return self._rng.permutation(np.append(new_ids, ranks if known is None else known[ranks]))


def warm_trainers(grain: str, rows: int) -> dict[str, Trainer]:
    """Return a trainer for each kind of limit, whose table has about this many rows."""
    memory = rows * row_bytes(model_spec(grain).shards[0].tables[0])
    trainers = {
        "unlimited": Trainer(model_spec(grain, memory=10 * memory)),
        "memory": Trainer(model_spec(grain, memory=memory)),
        "capacity": Trainer(model_spec(grain, memory=10 * memory, capacity=rows)),
    }
    for name, trainer in trainers.items():
        trainer.warm_up(rows if name == "unlimited" else 2 * rows)
        evicted = trainer.table.counter().rows_evicted
        notify(f"{grain}, {name}: {len(trainer.table):,} rows, {evicted:,} evicted")
    return trainers


def time_rounds(trainers: Mapping[str, Trainer], rows: int, batch_size: int) -> Figures:
    """Return the medians of alternating rounds, which follow one round that is not timed."""
    batches = min(math.ceil(rows / _ROWS_PER_EXAMPLE / batch_size), _MOST_BATCHES)
    for trainer in trainers.values():
        trainer.train(batches, batch_size, NEW_SHARE)

    by_round = []
    for number in range(ROUNDS):
        results = {
            name: trainer.train(batches, batch_size, NEW_SHARE)
            for name, trainer in trainers.items()
        }
        times = ", ".join(f"{name} {result.steps_s:.2f} s" for name, result in results.items())
        notify(f"batches of {batch_size:,}, round {number + 1}: {times}")

        unlimited = results.pop("unlimited")
        figures = {"examples_per_s": batches * batch_size / unlimited.steps_s}
        for name, result in results.items():
            figures[f"{name}_speed"] = unlimited.steps_s / result.steps_s
            figures[f"{name}_new_share"] = result.new_share
            if result.shard_s:  # per-example training has no separate pull and push
                figures[f"{name}_shard_speed"] = unlimited.shard_s / result.shard_s
        by_round.append(figures)
    return medians(by_round)


def measure(grain: str, rows: int) -> Figures:
    """Measure one grain with its default batch size, and with large batches if that size is another."""
    trainers = warm_trainers(grain, rows)
    default_size = model_spec(grain).train.full_batch_size
    return {
        f"{grain}{batch_size}_{name}": value
        for batch_size in sorted({default_size, LARGE_BATCH})
        for name, value in time_rounds(trainers, rows, batch_size).items()
    }


def main() -> None:
    """Measure and report."""
    options = parse_options(str(__doc__).splitlines()[0])
    rows = 100_000 if options.quick else 10_000_000
    finish(options, {"rows": rows, **measure("example", rows), **measure("batch", rows)})


if __name__ == "__main__":
    main()
