"""Predict a sample of the upcoming batches, as a frozen copy would serve them (docs/design/models.md#frozen-check)."""

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from trilith.ps.client import RoutingClient
from trilith.worker.learner_factory import LearnerFactory
from trilith.worker.learning.learners import Ready
from trilith.worker.stream.preparation import PreparedBatch

# A check looks ahead by this share of the model's age, which is the last fifth of a stream that ends there.
_AHEAD_SHARE = 0.25
# The limits, in examples, of how far a check looks ahead and of the distance between checks.
_MOST_AHEAD, _MOST_APART = 4_096, 500_000
# A check predicts about this many examples. They come from one or two batches, because each has a fixed cost.
_SAMPLE_EXAMPLES = 256
# With large layers, the examples cost more than the fixed part, so a check predicts fewer.
_LARGE_MODEL_EXAMPLES = 128
# A model that has trained on fewer examples changes too quickly to be checked.
_LEAST_AGE = 128


class Lookahead:
    """Schedules the frozen predictions of one learner. It never modifies a shard, and is not thread-safe.

    age: The number of examples that the model has trained on, as far as the worker knows.
    """

    def __init__(self, learners: LearnerFactory, client: RoutingClient, age: int) -> None:
        self._learners, self._age = learners, age
        self._sample_size = _LARGE_MODEL_EXAMPLES if learners.has_large_layers else _SAMPLE_EXAMPLES
        self._client = RoutingClient(client.shards)  # the learner's may be used by a second thread

    def batches_needed(self, prepared: PreparedBatch) -> int | None:
        """Return how many batches after this one a check needs to see, or None if no check is due."""
        age, size = max(self._age, prepared.records.begin), prepared.batch.size
        if not age and size > _LEAST_AGE:
            return 2
        if age < _LEAST_AGE or _checks_until(age) == _checks_until(age + size):
            return None
        return 2 * age // size + 1 if age <= _MOST_AHEAD else _MOST_AHEAD // size

    def attach_predictions(self, ready: Ready, upcoming: Sequence[Ready]) -> Ready:
        """Return the next batch, with the predictions of its check if one is due. `upcoming` follows that batch."""
        prepared, needed = ready.prepared, self.batches_needed(ready.prepared)
        age = max(self._age, prepared.records.begin)
        self._age = age + prepared.batch.size
        # An early check is skipped if the stream is three times as long, because later checks would outweigh it.
        if needed is None or (age <= _MOST_AHEAD and len(upcoming) == needed):
            return ready
        if age:
            frozen = self._predict_sample(prepared, upcoming, age)
        else:
            frozen = self._learners.predict_end_of_first_batch(self._client, prepared)
        return ready._replace(prepared=replace(prepared, frozen=frozen))

    def _predict_sample(
        self, current: PreparedBatch, upcoming: Sequence[Ready], age: int
    ) -> dict[int, list[float]]:
        size, now_us = current.batch.size, int(current.batch.event_ts_us.min())
        # The current batch is the last resort, because its neighbors were just trained on.
        batches = [each.prepared for each in upcoming[: int(_AHEAD_SHARE * age) // size]] or [
            current
        ]
        count = 1 if size >= self._sample_size else 2
        chosen = np.random.default_rng(age).permutation(len(batches))[:count]
        predictions: dict[int, list[float]] = {}
        for prepared in (batches[at] for at in chosen):
            slates = np.random.default_rng(age).permutation(np.unique(prepared.counted.groups))
            if prepared.batch.size and len(slates):
                share = self._sample_size / len(chosen) / prepared.batch.size
                sample = slates[: 1 + int(share * len(slates))]
                predictions |= self._learners.predict_slates(self._client, prepared, sample, now_us)
        return predictions


def _checks_until(age: int) -> int:
    """Count the checks up to an age. The schedule has no state, so restarts and short calls do not change it."""
    return int(math.log(age, 1 + _AHEAD_SHARE)) + age // _MOST_APART
