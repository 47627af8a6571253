"""Train one example at a time on a worker's copy of a batch's parameters, wherever they live (docs/design/parallel-training.md#copies).

The worker pulls parameters with their optimizer state, and pushes an offset and a retention for each. A shard
sets the parameter to offset + retention * current, which is trained + retention * (current - pulled). The
retention is the share of other workers' changes that would have survived training on this batch.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import ShapeError
from trilith.base.jit.direct import bypass_dispatch
from trilith.ps.dense.store import DenseStore
from trilith.ps.kernels.layout import RowLayout
from trilith.ps.kernels.losses import POISSON, SQUARED, WEIGHTED_LOGISTIC
from trilith.ps.kernels.pull import STORED_ROW
from trilith.ps.messages import WITH_STATE, Push, RowGradients
from trilith.ps.optimizers import GAINS, Sgd
from trilith.ps.shard.example_push import check_inputs, train_on_examples
from trilith.ps.shard.replaced_rows import without_updates
from trilith.ps.state.kernels import placed
from trilith.ps.table import Table, TableSpec
from trilith.ps.table.arrays import as_fids
from trilith.ps.table.examples import PlacedRows, train_kalman
from trilith.ps.table.table import KEY_WORDS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U8, U32, U64
    from trilith.ps.messages import ExamplePush, PulledWeights
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.table.examples import DenseKernelArgs, KalmanState

# Retentions assume this multiple of the estimated curvature. Eight workers diverge at a tenth of it.
_MARGIN = 2.0
# A gain is a factor of one field's step size. The flat variable GAINS has two values that belong to no field, and then
# two for each field. These elements hold the first of those, which is the gain minus one.
_FIELD_GAINS = slice(2, None, 2)
_US_PER_S = 1_000_000
_NO_ROWS: F32 = np.empty(0, np.float32)

copy_rows = bypass_dispatch(placed.copy_rows)
step_rows = bypass_dispatch(placed.step_rows)
subtract_retained = bypass_dispatch(placed.subtract_retained)


class UnpackedRows(NamedTuple):
    """The weights and state of pulled rows, as float32[n, width + state_width], and their kinds (ps.kernels.pull)."""

    rows: F32
    kinds: U8


class WorkingCopy:
    """The rows of one batch, as a plain array. It needs the Kalman optimizer, and is not thread-safe."""

    def __init__(self, shards: Sequence[ShardSpec], table: str) -> None:
        [self.spec] = (spec for spec in shards[0].tables if spec.name == table)
        # This table stays empty, and supplies the settings and the clock.
        self._empty = Table(replace(self.spec, capacity_rows=1), seed=shards[0].seed).rows
        self._dense = DenseStore(
            (variable for shard in shards for variable in shard.dense if not variable.held), seed=0
        )

        # A copied row has only its weights and then its state, so its time and epoch have no real offsets.
        width = self.spec.width
        state_width = self.spec.state_width
        self._layout = RowLayout(
            stride=width + state_width,
            width=width,
            weights_at=0,
            state_at=width,
            state_width=state_width,
            last_seen_at=0,
            epoch_at=0,
        )
        # A pulled row is the part of a table's row from after its key to the end of its state.
        table_layout = self._empty.layout
        self._pulled_layout = table_layout._replace(
            stride=table_layout.state_at + state_width - KEY_WORDS,
            weights_at=table_layout.weights_at - KEY_WORDS,
            state_at=table_layout.state_at - KEY_WORDS,
            last_seen_at=table_layout.last_seen_at - KEY_WORDS,
        )

        # The copied rows of the current batch, and the row of each ID of its examples. train() sets both.
        self._rows: F32 = np.empty((0, self._layout.stride), np.float32)
        self._row_indexes: I64 = np.empty(0, np.int64)

    def unpack_pulled(self, fids: U64, pulled: F32) -> UnpackedRows:
        """Return the weights and state in a result of Table.pull_with_state(). Missing rows get initial values.

        The shards decide on admission and eviction when they get the trained rows.
        """
        if pulled.shape != (len(fids), self._pulled_layout.stride) or pulled.dtype != np.float32:
            raise ShapeError(
                f"table {self.spec.name!r}: the shard and the worker run different jobs"
            )

        # The kernel reads the pulled rows as if they were the storage of a table.
        empty = self._empty
        words = as_kernel_input(pulled).ravel()
        arrays = empty.arrays._replace(words=words, meta=words.view(np.uint32))
        rows = np.empty((len(fids), self._layout.stride), np.float32)
        kinds = np.empty(len(fids), np.uint8)
        copy_rows(arrays, self._pulled_layout, empty.policies, as_fids(fids), rows.ravel(), kinds)
        return UnpackedRows(rows, kinds)

    def train(
        self,
        examples: ExamplePush,
        fids: U64,
        counts: U32,
        places: I64,
        weights: PulledWeights,
        occurrences: U32 | None = None,
        unpacked: UnpackedRows | None = None,
    ) -> tuple[F32, Push]:
        """Train a copy of the pulled rows, and return the predictions and the push.

        fids, counts: The batch's unique IDs, and how often each occurs.
        places: The index in `fids` of each of the examples' IDs.
        occurrences: See RowGradients.
        unpacked: The result of unpack_pulled() for these weights, if the caller has it. Training may overwrite it.

        The push has the rows' offsets in place of gradients, and their retentions in place of projections. A dense
        variable's update is [offsets, retentions]. Examples without an origin come from the job's only worker, so all
        retentions are 0, and the offsets are the trained values.
        Raises NonFiniteGradientError.
        """
        width = self.spec.width
        dense = weights.dense
        now_s = examples.event_ts_us // _US_PER_S
        if examples.vectors is not None:
            # The shard renews the rows that the layers have read (ps.shard.replaced_rows), so only a pause expires them.
            now_s -= examples.covered_us // _US_PER_S
        self._empty.advance_clock(now_s)
        pulled = weights.rows[examples.table + WITH_STATE]
        if unpacked is None or self.spec.has_ttl:  # with a TTL, further rows may have expired
            unpacked = self.unpack_pulled(fids, pulled)
        rows, row_kinds = unpacked
        self._rows = rows
        self._row_indexes = places

        # The layers read the rows before the clock advanced, so some of their gradients may be for expired rows.
        vectors = examples.vectors
        if vectors is not None and self.spec.has_ttl:
            has_expired = (vectors.row_kinds == STORED_ROW) & (row_kinds != STORED_ROW)
            vectors = without_updates(vectors, has_expired, width)

        # Copy in the dense variables that the kernel trains: the linear weights, the gains, and the label statistics.
        names = [name for name in (examples.dense, GAINS, examples.known) if name in dense]
        pulled_dense = {name: dense.get(name + WITH_STATE, dense[name]).ravel() for name in names}
        for name, words in pulled_dense.items():
            self._dense.storage_view(name)[:] = words

        # This object acts as the table, so train_on_examples() calls train_examples() and update() below, which change
        # `rows` in place. The other dense updates go into the push instead.
        bare_examples = replace(examples, vectors=vectors, statistics={}, observed=None)
        check_inputs(self.spec, self._dense, bare_examples)
        predictions = train_on_examples(
            self, self._dense, bare_examples, now_s=0, salt=0, version=0
        )

        retentions = np.zeros(len(fids), np.float32)
        trained_dense = {name: self._dense.storage_view(name) for name in names}
        dense_retentions = {name: np.zeros_like(words) for name, words in trained_dense.items()}
        if examples.origin and len(predictions):
            gains = 1 + trained_dense[GAINS][_FIELD_GAINS]
            # All fields correct the same error, so it shrinks as if each row had the sum of their gains.
            mean_curvature = _mean_curvature(examples, predictions, trained_dense)
            curvature_per_occurrence = _MARGIN * gains.sum() * mean_curvature
            subtract_retained(
                as_kernel_input(pulled).ravel(),
                self._pulled_layout,
                self._empty.policies,
                as_fids(fids),
                row_kinds,
                as_kernel_input(np.asarray(counts, np.uint32)),
                np.float64(curvature_per_occurrence),
                rows.ravel(),
                retentions,
                np.empty(self._layout.stride, np.float32),
            )

            # A retention of at most trained / pulled keeps the gains positive. All other dense retentions stay 0.
            pulled_gains = 1 + pulled_dense[GAINS][_FIELD_GAINS]
            dense_retentions[GAINS][_FIELD_GAINS] = np.minimum(gains / pulled_gains, 1)

        updates = dict(examples.statistics)
        if examples.observed:
            updates.update(examples.observed(predictions))
        for name, retention in dense_retentions.items():
            offset = trained_dense[name] - retention * pulled_dense[name]
            # If the batch already has an update under this key, it restarts the variable, and takes precedence.
            updates.setdefault(name + WITH_STATE, np.array([offset, retention]))

        changes = RowGradients(fids, rows, counts, retentions, occurrences, row_kinds)
        return predictions, examples.to_push({examples.table + WITH_STATE: changes}, updates)

    def train_examples(
        self,
        examples: ExamplePush,
        variable: DenseKernelArgs,
        kalman_state: KalmanState,
        *,
        now_s: int,
        salt: int,
    ) -> F32:
        """Train the copied rows in place. train_on_examples() calls this as it would call a table."""
        rows = PlacedRows(self._rows.reshape(-1), self._layout, self._row_indexes)
        return train_kalman(
            self._empty, examples, variable, kalman_state, now_s=now_s, salt=salt, placed=rows
        )

    def update(self, gradients: RowGradients, *, now_s: int) -> None:
        """Apply the layers' gradients, which have the order of the copied rows."""
        del now_s
        fids = as_fids(gradients.fids)
        grads = as_kernel_input(gradients.grads).reshape(-1)
        counts = as_kernel_input(gradients.counts)
        step_rows(self._rows.reshape(-1), self._layout, self._empty.policies, fids, grads, counts)


def warm_up_retentions() -> None:
    """Compile or load the kernel that only a job with several workers calls."""
    empty = Table(TableSpec("warm-up", 1, Sgd(), capacity_rows=1)).rows
    ids = np.empty(0, np.uint64), np.empty(0, np.uint8), np.empty(0, np.uint32)
    outputs = _NO_ROWS, _NO_ROWS, _NO_ROWS
    subtract_retained(_NO_ROWS, empty.layout, empty.policies, *ids, np.float64(0), *outputs)


def _mean_curvature(examples: ExamplePush, predictions: F32, dense: Mapping[str, F32]) -> float:
    """Estimate the mean curvature of the loss, on the scale of ps.kernels.losses.loss_derivatives()."""
    weight = 1.0 if examples.importance is None else float(examples.importance.mean())
    if examples.loss == SQUARED:
        return weight / 4

    is_binary = examples.loss < WEIGHTED_LOGISTIC  # the losses of numeric labels have higher codes
    if is_binary:
        # The squared error stays large if the model is confidently wrong.
        errors = predictions - examples.labels
        total = max(errors.dot(errors), predictions.dot(1 - predictions))
        return weight * float(total) / len(predictions)

    means = predictions if examples.loss == POISSON else predictions / (1 + predictions)
    spread = float(dense[examples.known][2])  # a label's statistics are its count, mean and spread
    return weight * float(means.mean()) / max(spread, 1e-12)
