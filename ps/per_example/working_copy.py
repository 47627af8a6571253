"""Train one example at a time on a worker's copy of a batch's parameters, wherever they live (docs/design/parallel-training.md#copies).

The worker pulls parameters with their optimizer state, and pushes an offset and a retention for each. A shard
sets the parameter to offset + retention * current, which is trained + retention * (current - pulled). The
retention is the share of other workers' changes that would have survived training on this batch.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import ShapeError
from trilith.ps.dense.store import DenseStore
from trilith.ps.kernels.layout import RowLayout
from trilith.ps.kernels.losses import POISSON, SQUARED, WEIGHTED_LOGISTIC
from trilith.ps.messages import WITH_STATE, Push, RowGradients
from trilith.ps.optimizers import GAINS
from trilith.ps.shard.example_push import train_on_examples
from trilith.ps.state.kernels.placed import copy_rows, step_rows
from trilith.ps.table import Table
from trilith.ps.table.arrays import as_fids
from trilith.ps.table.examples import PlacedRows, train_kalman
from trilith.ps.table.table import KEY_WORDS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U32, U64
    from trilith.ps.messages import ExamplePush, PulledWeights
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.table.examples import KalmanState, Lent

# Retentions assume this multiple of the estimated curvature. Eight workers diverge at a tenth of it.
_MARGIN = 2.0


class WorkingCopy:
    """The rows of one batch, as a plain array. It needs the Kalman optimizer, and is not thread-safe."""

    def __init__(self, shards: Sequence[ShardSpec], table: str) -> None:
        [self.spec] = (spec for spec in shards[0].tables if spec.name == table)
        # This table stays empty, and supplies the settings and the clock.
        self._empty = Table(replace(self.spec, capacity_rows=1), seed=shards[0].seed).rows
        self._dense = DenseStore(
            (variable for at in shards for variable in at.dense if not variable.held), 0
        )
        width = self.spec.width
        state_width = self.spec.state_width
        self._layout = RowLayout(width + state_width, width, 0, width, state_width, 0, 0)
        at = self._empty.layout
        self._pulled_layout = at._replace(
            stride=at.state_at + state_width - KEY_WORDS,
            weights_at=at.weights_at - KEY_WORDS,
            state_at=at.state_at - KEY_WORDS,
            last_seen_at=at.last_seen_at - KEY_WORDS,
        )
        self._rows: F32 = np.empty((0, self._layout.stride), np.float32)
        self._row_indexes: I64 = np.empty(0, np.int64)

    def unpack_pulled(self, fids: U64, pulled: F32) -> F32:
        """Return the weights and state in a result of Table.pull_with_state(). Missing rows get initial values.

        The shards decide on admission and eviction when they get the trained rows.
        """
        empty = self._empty
        rows = np.empty((len(fids), self._layout.stride), np.float32)
        if pulled.shape != (len(fids), self._pulled_layout.stride):
            raise ShapeError(
                f"table {self.spec.name!r}: the shard and the worker run different jobs"
            )
        words = as_kernel_input(pulled).reshape(-1)
        arrays = empty.arrays._replace(words=words, meta=words.view(np.uint32))
        copy_rows(arrays, self._pulled_layout, empty.policies, as_fids(fids), rows.reshape(-1))
        return rows

    def train(
        self, examples: ExamplePush, fids: U64, counts: U32, places: I64, given: PulledWeights
    ) -> tuple[F32, Push]:
        """Train a copy of the pulled rows, and return the predictions and the push.

        fids, counts: The batch's unique IDs. places: The index in `fids` of each of the examples' IDs.
        Examples without an origin come from the job's only worker, so all retentions are 0.
        Raises NonFiniteGradientError.
        """
        width = self.spec.width
        dense = given.dense
        self._empty.advance_clock(examples.event_ts_us // 1_000_000)
        rows = self.unpack_pulled(fids, given.rows[examples.table + WITH_STATE])
        self._rows = rows
        self._row_indexes = places
        names = [name for name in (examples.dense, GAINS, examples.known) if name in dense]
        pulled = {name: dense.get(name + WITH_STATE, dense[name]).ravel() for name in names}
        for name, words in pulled.items():
            self._dense.storage_view(name)[:] = words
        before = rows.copy() if examples.origin else None
        core = replace(examples, statistics={}, observed=None)
        predictions = train_on_examples(self, self._dense, core, now_s=0, salt=0, version=0)
        retentions = np.zeros(len(fids), np.float32)
        trained = {name: self._dense.storage_view(name) for name in names}
        kept = {name: np.zeros_like(words) for name, words in trained.items()}
        if before is not None and len(predictions):
            # All fields correct the same error, so it shrinks as if this row had the sum of their gains.
            gains = 1 + trained[GAINS][2::2]
            variances = before[:, width::2].T
            rate = _MARGIN * gains.sum() * _mean_curvature(examples, predictions, trained)
            surviving = 1 / (1 + rate * counts * variances[0])
            # A retention of at most trained / pulled keeps variances and gains positive.
            ratios = np.divide(rows[:, width::2].T, variances, order="C")
            retentions[:] = np.fmin(surviving, ratios.min(axis=0))
            before *= retentions[:, None]
            rows -= before
            kept[GAINS][2::2] = np.minimum(gains / (1 + pulled[GAINS][2::2]), 1)
        updates = {
            **examples.statistics,
            **(examples.observed(predictions) if examples.observed else {}),
        }
        for name, share in kept.items():
            update = np.array([trained[name] - share * pulled[name], share])
            updates.setdefault(name + WITH_STATE, update)  # a restart takes precedence
        changes = {examples.table + WITH_STATE: RowGradients(fids, rows, counts, retentions)}
        return predictions, examples.to_push(changes, updates)

    def train_examples(
        self, examples: ExamplePush, variable: Lent, beside: KalmanState, *, now_s: int, salt: int
    ) -> F32:
        placed = PlacedRows(self._rows.reshape(-1), self._layout, self._row_indexes)
        return train_kalman(
            self._empty, examples, variable, beside, now_s=now_s, salt=salt, placed=placed
        )

    def update(self, gradients: RowGradients, *, now_s: int) -> None:
        """Apply the layers' gradients, which have the order of the copied rows."""
        del now_s
        fids = as_fids(gradients.fids)
        grads = as_kernel_input(gradients.grads).reshape(-1)
        given = self._rows.reshape(-1), self._layout, self._empty.policies
        step_rows(*given, fids, grads, as_kernel_input(gradients.counts))


def _mean_curvature(examples: ExamplePush, predictions: F32, dense: Mapping[str, F32]) -> float:
    """Estimate the mean curvature of the loss, on the scale of ps.kernels.losses.loss_derivatives()."""
    weight = 1.0 if examples.importance is None else float(examples.importance.mean())
    if examples.loss == SQUARED:
        return weight / 4
    if examples.loss < WEIGHTED_LOGISTIC:
        # The squared error stays large if the model is confidently wrong.
        errors = np.square(predictions - examples.labels)
        return weight * float(max(errors.mean(), (predictions * (1 - predictions)).mean()))
    means = predictions if examples.loss == POISSON else predictions / (1 + predictions)
    return weight * float(means.mean()) / max(float(dense[examples.known][2]), 1e-12)
