"""Predict a sample of the upcoming batches, as a frozen copy would serve them (docs/design/models.md#frozen-check).

A *check* predicts examples early, with the current weights and state. The ledger later compares these *frozen*
predictions with the live ones. The model's *age* is the number of examples that it has trained on. A check is due
whenever the age passes a power of 1 + _AHEAD_SHARE or a multiple of _MOST_APART. It is *early* if the age is at most
_MOST_AHEAD.

What a check reads ahead and predicts depends on the age:

    age 0     It reads 2 more batches. If the stream ends sooner, it predicts the end of the first batch.
    early     It reads twice the age. If the stream ends sooner, it predicts a sample of the upcoming batches.
    later     It reads _MOST_AHEAD examples, and always predicts a sample of them.

So the first two kinds run only in a stream that is less than about three times as long as the age or the first batch.
In a longer stream, later checks would outweigh them.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.compilation import is_compiling
from trilith.worker.learning.learners import Ready

if TYPE_CHECKING:
    from trilith.ingest.stream.prefetch import Prefetcher
    from trilith.ps.client import RoutingClient
    from trilith.worker.assigned_stream import AssignedStream
    from trilith.worker.learner_factory import LearnerFactory
    from trilith.worker.metrics.spec import MetricsSpec
    from trilith.worker.stream.pacing import Pacing
    from trilith.worker.stream.preparation import PreparedBatch
    from trilith.worker.stream.reader import StreamRequest

# Waits up to this many seconds for the next batch, and returns it or None. Raises StopIteration after the last batch.
NextBatch = Callable[[float], Ready | None]

# A check looks ahead by this share of the model's age, which is the last fifth of a stream that ends there.
_AHEAD_SHARE = 0.25
# The limits, in examples, of how far a check looks ahead and of the distance between checks.
_MOST_AHEAD = 4_096
_MOST_APART = 500_000
# A check predicts about this many examples. They come from one or two batches, because each has a fixed cost.
_SAMPLE_EXAMPLES = 256
# With large layers, the examples cost more than the fixed part, so a check predicts fewer.
_LARGE_MODEL_EXAMPLES = 128
# A model that has trained on fewer examples changes too quickly to be checked.
_LEAST_AGE = 128
# Training waits for a check's batches to be read, _POLL_S at a time. After _BLOCKED_S, the source (such as a pipe) is
# assumed to be blocked, and training no longer waits in this pass.
_POLL_S = 0.02
_BLOCKED_S = 5.0


def needs_check(metrics: MetricsSpec, request: StreamRequest) -> bool:
    """Return whether to check a stream's first pass. A closed loop is checked only on its history."""
    return metrics.checks_frozen and (request.is_history or metrics.loop is None)


class Lookahead:
    """A NextBatch that adds frozen predictions to the batches of `read`. It never modifies a shard, and is not thread-safe."""

    def __init__(
        self,
        read: NextBatch,
        ahead: Prefetcher[Ready],
        learners: LearnerFactory,
        client: RoutingClient,
        stream: AssignedStream,
        pacing: Pacing,
        send_held_push: Callable[[], None],
    ) -> None:
        """Wrap `read`. A check calls `send_held_push` first, so that it predicts with the results of all earlier batches."""
        self._read = read
        self._send_held_push = send_held_push
        self._ahead = ahead
        self._learners = learners
        self._age = stream.ledger.examples  # the examples trained on, as far as the worker knows
        self._sample_size = _LARGE_MODEL_EXAMPLES if learners.has_large_layers else _SAMPLE_EXAMPLES
        self._client = client.clone()  # the learner's may be used by a second thread
        # If the pacing uses windows, the reader thread waits for training. Waiting for upcoming batches would deadlock.
        self._may_wait = not pacing.cuts_batches
        # The batch that waits for upcoming batches, and how long it has waited.
        self._held: Ready | None = None
        self._held_s = 0.0

    def __call__(self, wait_s: float) -> Ready | None:
        """Return the next batch, or hold it back until the batches that its check needs have been read."""
        ready = self._held or self._read(wait_s)
        if ready is None:
            return None

        count = self._batches_needed(ready.prepared) or 0
        if self._learners.stages.backlog.is_live or self._held_s >= _BLOCKED_S:
            self._may_wait = False
        upcoming, timed_out = self._ahead.peek(count, _POLL_S if self._may_wait else 0.0)
        if timed_out and self._may_wait:
            self._held = ready
            # While kernels compile, a slow reader does not mean that the source is blocked.
            self._held_s = 0.0 if is_compiling() else self._held_s + _POLL_S
            self._learners.stages.at = "read"
            return None

        self._held = None
        self._held_s = 0.0
        return self._attach_predictions(ready, upcoming)

    def _batches_needed(self, prepared: PreparedBatch) -> int | None:
        """Return how many batches after this one a check needs to see, or None if no check is due."""
        # The batch's place in the stream is a second estimate of the age.
        age = max(self._age, prepared.records.begin)
        size = prepared.batch.size
        if age == 0 and size > _LEAST_AGE:
            return 2

        is_due = age >= _LEAST_AGE and _checks_until(age) != _checks_until(age + size)
        if not is_due:
            return None
        is_early = age <= _MOST_AHEAD
        return (2 * age // size + 1) if is_early else _MOST_AHEAD // size

    def _attach_predictions(self, ready: Ready, upcoming: Sequence[Ready]) -> Ready:
        """Return the next batch, with the predictions of its check if one is due. `upcoming` follows that batch."""
        prepared = ready.prepared
        needed = self._batches_needed(ready.prepared)
        age = max(self._age, prepared.records.begin)
        self._age = age + prepared.batch.size

        # An early check is skipped if the stream is three times as long, because later checks would outweigh it.
        # The stream is that long if it had all the batches that _batches_needed() asked for.
        is_outweighed = age <= _MOST_AHEAD and len(upcoming) == needed
        if needed is None or is_outweighed:
            return ready

        self._send_held_push()
        if age:
            frozen = self._predict_sample(prepared, upcoming, age)
        else:
            frozen = self._learners.predict_end_of_first_batch(self._client, prepared)
        return ready._replace(prepared=replace(prepared, frozen=frozen))

    def _predict_sample(
        self, current: PreparedBatch, upcoming: Sequence[Ready], age: int
    ) -> dict[int, list[float]]:
        """Predict random slates of the batches within _AHEAD_SHARE of the age. The result is by example key."""
        size = current.batch.size
        now_us = int(current.batch.event_ts_us.min())
        within_reach = upcoming[: int(_AHEAD_SHARE * age) // size]
        # The current batch is the last resort, because its neighbors were just trained on.
        batches = [ready.prepared for ready in within_reach] or [current]
        count = 1 if size >= self._sample_size else 2
        chosen = np.random.default_rng(age).permutation(len(batches))[:count]

        predictions: dict[int, list[float]] = {}
        for index in chosen:
            prepared = batches[index]
            slates = np.random.default_rng(age).permutation(np.unique(prepared.counted.groups))
            if prepared.batch.size and len(slates):
                share = self._sample_size / len(chosen) / prepared.batch.size
                sample = slates[: 1 + int(share * len(slates))]  # at least one slate
                predictions |= self._learners.predict_slates(self._client, prepared, sample, now_us)
        return predictions


def _checks_until(age: int) -> int:
    """Count the checks up to an age. The schedule has no state, so restarts and short calls do not change it."""
    return int(math.log(age, 1 + _AHEAD_SHARE)) + age // _MOST_APART
