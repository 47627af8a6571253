"""Train one example at a time on a worker's copy of a batch's parameters, wherever they live (ADR 0119).

The worker pulls parameters with their optimizer state, and pushes an offset and a retention for each. A shard
sets the parameter to offset + retention * current, which is trained + retention * (current - pulled). The
retention is the share of other workers' changes that would have survived training on this batch.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.admission import AdmitAll
from trilith.ps.dense import DenseStore
from trilith.ps.example_push import learn_checked
from trilith.ps.kernels.losses import POISSON, SQUARED, WEIGHTED_LOGISTIC
from trilith.ps.messages import WITH_STATE, Push, RowGradients
from trilith.ps.optimizers import GAINS
from trilith.ps.state.tables import keep_embeddings
from trilith.ps.table import Table

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, U32, U64
    from trilith.ps.messages import ExamplePush
    from trilith.ps.shard_spec import ShardSpec

# Retentions assume this multiple of the estimated curvature. Eight workers diverge at a tenth of it.
_MARGIN = 2.0


class WorkingCopy:
    """A private table for the rows of one batch. It needs the Kalman optimizer, and is not thread-safe."""

    def __init__(self, shards: Sequence[ShardSpec], table: str) -> None:
        [spec] = (one for one in shards[0].tables if one.name == table)
        # The shards decide on admission and eviction when they get the trained rows.
        slots = tuple(replace(one, admission=AdmitAll()) for one in spec.slots)
        spec = replace(spec, slots=slots, capacity_rows=None, on_full="error")
        self.table = Table(spec, seed=shards[0].seed)
        self._dense = DenseStore((one for at in shards for one in at.dense if not one.held), 0)

    def train(
        self, examples: ExamplePush, fids: U64, counts: U32, dense: Mapping[str, F32]
    ) -> tuple[F32, Push]:
        """Train the refilled table, and return the predictions and the push. Raises NonFiniteGradientError.

        Examples without an origin come from the job's only worker, so all retentions are 0.
        """
        table, at, now_s = self.table, self.table.rows.layout, examples.event_ts_us // 1_000_000
        columns = range(at.weights_at, at.state_at + at.state_width)
        names = [name for name in (examples.dense, GAINS, examples.known) if name in dense]
        pulled = {name: dense.get(name + WITH_STATE, dense[name]).ravel() for name in names}
        for name, words in pulled.items():
            self._dense.words(name)[:] = words
        if examples.origin or examples.fids.size < counts.sum():
            keep_embeddings(table, fids, now_s)  # training creates no rows for attention fields
        before = table.pull_with_state(fids, columns) if examples.origin else None
        core = replace(examples, statistics={}, observed=None)
        predictions = learn_checked(table, self._dense, core, now_s=now_s, salt=0, version=0)
        rows, retentions = table.pull_with_state(fids, columns), np.zeros(len(fids), np.float32)
        trained = {name: self._dense.words(name) for name in names}
        kept = {name: np.zeros_like(words) for name, words in trained.items()}
        if before is not None and len(predictions):
            # All fields correct the same error, so it shrinks as if this row had the sum of their gains.
            gains, variances = 1 + trained[GAINS][2::2], before[:, at.width :: 2]
            rate = _MARGIN * gains.sum() * _curvature(examples, predictions, trained)
            surviving = 1 / (1 + rate * counts * variances[:, 0])
            # A retention of at most trained / pulled keeps variances and gains positive.
            retentions[:] = np.fmin(surviving, (rows[:, at.width :: 2] / variances).min(axis=1))
            rows -= retentions[:, None] * before
            kept[GAINS][2::2] = np.minimum(gains / (1 + pulled[GAINS][2::2]), 1)
        updates = {
            **examples.statistics,
            **(examples.observed(predictions) if examples.observed else {}),
        }
        for name, share in kept.items():
            update = np.array([trained[name] - share * pulled[name], share])
            updates.setdefault(name + WITH_STATE, update)  # a restart takes precedence
        head = examples.spans, examples.event_ts_us, examples.ingest_us, examples.generation
        changes = {examples.table + WITH_STATE: RowGradients(fids, rows, counts, retentions)}
        return predictions, Push(*head, changes, updates, examples.origin, examples.state)


def _curvature(examples: ExamplePush, predictions: F32, dense: Mapping[str, F32]) -> float:
    """Estimate the mean curvature of the loss, on the scale of ps.kernels.losses.slope_of()."""
    weight = 1.0 if examples.importance is None else float(examples.importance.mean())
    if examples.loss == SQUARED:
        return weight / 4
    if examples.loss < WEIGHTED_LOGISTIC:
        # The squared error stays large if the model is confidently wrong.
        errors = np.square(predictions - examples.labels)
        return weight * float(max(errors.mean(), (predictions * (1 - predictions)).mean()))
    means = predictions if examples.loss == POISSON else predictions / (1 + predictions)
    return weight * float(means.mean()) / max(float(dense[examples.known][2]), 1e-12)
