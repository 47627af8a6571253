"""Predict a sample of the upcoming batches, as a frozen copy would serve them (docs/design/models.md#frozen-check)."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.client import RoutingClient
from trilith.worker.learner_factory import LearnerFactory
from trilith.worker.learning.learners import Ready

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# A check looks ahead by this share of the model's age, which is the last fifth of a stream that ends there.
_AHEAD_SHARE = 0.25
# The limits, in examples, of how far a check looks ahead and of the distance between checks.
_MOST_AHEAD, _MOST_APART = 4_096, 500_000
# A check predicts about this many examples. They come from one or two batches, because each has a fixed cost.
_SAMPLE_EXAMPLES = 256
# A model that has trained on fewer examples changes too quickly to be checked.
_LEAST_AGE = 128


class Lookahead:
    """Schedules the frozen predictions of one learner. It never modifies a shard, and is not thread-safe.

    age: The number of examples that the model has trained on, as far as the worker knows.
    peek: Returns up to a given number of the batches after the current one.
    """

    def __init__(
        self,
        learners: LearnerFactory,
        client: RoutingClient,
        age: int,
        peek: Callable[[int], Sequence[Ready]],
    ) -> None:
        self._learners, self._peek = learners, peek
        self._client = RoutingClient(client.shards)  # the learner's may be used by a second thread
        self._age = age
        # The predictions for upcoming batches, by their place in the stream.
        self._predictions: dict[int, F32] = {}

    def attach_predictions(self, ready: Ready) -> Ready:
        """Return the next batch to train on with its frozen predictions, after making any that are due."""
        prepared, size = ready.prepared, ready.prepared.batch.size
        age = max(self._age, prepared.records.begin)
        self._age = age + size
        if not age and size > _LEAST_AGE and len(self._peek(2)) < 2:
            frozen = self._learners.predict_end_of_first_batch(self._client, prepared)
        else:
            if age >= _LEAST_AGE and _checks_until(age) < _checks_until(self._age):
                self._predict_ahead(ready, age)
            frozen = self._predictions.pop(prepared.records.begin, None) if size else None
        if frozen is None:
            return ready
        batch = replace(prepared.batch, frozen=frozen)
        return ready._replace(prepared=replace(prepared, batch=batch))

    def _predict_ahead(self, ready: Ready, age: int) -> None:
        current, random = ready.prepared.batch, np.random.default_rng(age)
        if age <= _MOST_AHEAD and len(self._peek(far := 2 * age // current.size + 1)) == far:
            return  # the stream is over three times as long, so later checks would outweigh this one
        upcoming = [ready, *self._peek(int(min(_AHEAD_SHARE * age, _MOST_AHEAD)) // current.size)]
        batches = [each.prepared for each in upcoming]
        batches = [each for each in batches if each.batch.size and len(each.counted.groups)]
        batches = batches[1:] or batches  # the first one has neighbors that were already trained on
        chosen = random.permutation(len(batches))[: 1 if current.size >= _SAMPLE_EXAMPLES else 2]
        for prepared in (batches[at] for at in chosen):
            share = _SAMPLE_EXAMPLES / len(chosen) / prepared.batch.size
            slates = np.unique(prepared.counted.groups)
            slates = random.permutation(slates)[: 1 + int(share * len(slates))]
            self._predictions[prepared.records.begin] = self._learners.predict_as_served(
                self._client, prepared, slates, int(current.event_ts_us.min())
            )


def _checks_until(age: int) -> int:
    """Count the checks up to an age. The schedule has no state, so restarts and short calls do not change it."""
    return int(math.log(age, 1 + _AHEAD_SHARE)) + age // _MOST_APART
