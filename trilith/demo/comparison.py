"""Compare the demo's model, second by second, with an oracle that knows the true click probabilities."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.columns.numbers import parse_numbers
from trilith.ps.stream import current_stream_stage
from trilith.worker.metrics.progressive import ProgressiveMetrics
from trilith.worker.metrics.spec import MetricsSpec

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32
    from trilith.base.clock import Clock
    from trilith.demo.site import ClickModel
    from trilith.model.batch import Batch
    from trilith.worker.stream.micro_batch import MicroBatch

_SPEC = MetricsSpec(window_s=None, frozen_s=None)


@dataclass(frozen=True, slots=True)
class SecondMetrics:
    """The metrics of one second of the run, which ends at `at_s`."""

    at_s: float
    model: ProgressiveMetrics
    oracle: ProgressiveMetrics

    @property
    def example_count(self) -> int:
        return self.model.totals().examples


class Comparison:
    """Compares the model's predictions of live traffic with the simulated visitors' true click probabilities.

    The training thread calls observe(). Read the results after it has finished.
    """

    def __init__(self, clock: Clock, taste: ClickModel) -> None:
        self.seconds: list[SecondMetrics] = []
        self._clock = clock
        self._taste = taste
        self._started_s = clock.monotonic_s()

    def observe(self, records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        """Score a live batch. Row i of `records` and of `batch` is the same example."""
        # The stage follows from the names of the partitions, so any offsets will do.
        stage = current_stream_stage(dict.fromkeys(records.partitions, 0))
        if batch.labels is None or stage == "history":
            return

        second_end_s = int(self._clock.monotonic_s() - self._started_s) + 1.0
        if not self.seconds or self.seconds[-1].at_s < second_end_s:
            self.seconds.append(
                SecondMetrics(second_end_s, ProgressiveMetrics(_SPEC), ProgressiveMetrics(_SPEC))
            )

        users, items, positions = (
            parse_numbers(records.columns.column(name)).values.astype(np.int64)
            for name in ("user", "item", "position")
        )
        truth = self._taste.probability(users, items, batch.event_ts_us).astype(np.float32)
        truth *= self._taste.notice_probability(positions)
        now = self.seconds[-1]
        now.model.update(probabilities, batch.labels, batch.event_ts_us)
        now.oracle.update(truth, batch.labels, batch.event_ts_us)

    def totals(self) -> SecondMetrics:
        return merge_seconds(self.seconds)

    def last_quarter_metrics(self) -> SecondMetrics:
        """Return the metrics over the most recent quarter of the examples, rounded up to whole seconds."""
        wanted = sum(second.example_count for second in self.seconds) / 4
        first = len(self.seconds)
        covered = 0
        while first > 0 and covered < wanted:
            first -= 1
            covered += self.seconds[first].example_count
        return merge_seconds(self.seconds[first:])


def merge_seconds(seconds: Sequence[SecondMetrics]) -> SecondMetrics:
    together = SecondMetrics(
        seconds[-1].at_s if seconds else 0.0, ProgressiveMetrics(_SPEC), ProgressiveMetrics(_SPEC)
    )
    for second in seconds:
        together.model.merge(second.model)
        together.oracle.merge(second.oracle)
    return together
