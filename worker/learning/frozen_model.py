"""An older copy of the model, which predicts a sample of the training data for comparison.

The weights are copied from the shards, held until they are old enough in event time, used for a while, and
then replaced. The cost is budgeted in trained examples and rows, not in seconds, so a job compares the same
examples in every run. This module never trains a shard.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.errors import WorkerError
from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.pipeline import Pipeline
from trilith.ps.shard.handle import WeightsShard
from trilith.ps.shard.layer_sync import has_large_layers, layer_bytes
from trilith.ps.shard.weights import FrozenWeights, create_empty_tables

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model
    from trilith.ps.shard.handle import ShardHandle
    from trilith.ps.table import Table

# A copy is only worth making if the budget allows this many predictions.
_LEAST_EXAMPLES = 64
# A copy is used until its age reaches this multiple of the configured delay.
_LATEST = 1.5
# Each trained feature ID earns this many rows of the budget for copies. Copying a row costs about 0.15 us, and reading
# and training on an ID costs 1 us or more, so copies take at most about 1.5% of the time.
_ROWS_PER_FID = 0.1
# The fixed cost of training on a batch, in feature IDs.
_FIDS_PER_BATCH = 150
# The fixed cost of a copy, in rows.
_ROWS_PER_COPY = 2_000
# Copying this many bytes of large layers takes about as long as copying one row.
_LAYER_BYTES_PER_ROW = 512
# Copying more rows would block the shard for too long and use too much memory.
_MOST_ROWS = 2_000_000


class FrozenPredictions(NamedTuple):
    """Row indices into a batch, int64[n], and the frozen model's predictions for them, float32[n]."""

    rows: I64
    probabilities: F32


class FrozenModel:
    """An older copy of the model, to compare with the live model on one worker's data. Not thread-safe."""

    def __init__(
        self,
        frozen_s: float,
        model: Model,
        layout: FeatureLayout,
        share: float = 0.02,
        publish_layers: Callable[[], None] = lambda: None,
    ) -> None:
        """Create a model copy that lags by `frozen_s` seconds of event time. `model` must not be shared.

        share: The fraction of examples to predict again. A prediction costs about a third of training.
        publish_layers: Brings the shards' layers up to date before a copy, if the worker keeps them.
        """
        self._publish_layers = publish_layers
        self._share = share
        self._delay_us = round(frozen_s * 1e6)
        self._model = model
        self._lookups = LookupBuilder(layout.tables)
        self._fields = len(layout.fields)
        # The shards to copy from. Without any, the frozen model is disabled.
        self._shards: Sequence[WeightsShard] = ()
        # Tables without rows, which all copies share. They are created with the first copy.
        self._empty: Mapping[str, Table] | None = None
        self._weights: FrozenWeights | None = None
        # The event time of the copy, and the latest event time seen.
        self._frozen_us = self._clock_us = 0
        # The remaining budget of examples to predict and rows to copy.
        self._example_budget = self._row_budget = 0.0
        # The size of the last copy, which is the estimate for the next one.
        self._rows_copied = 0

    def reset(self, shards: Sequence[ShardHandle]) -> None:
        """Discard the frozen weights, and copy future weights from these shards.

        If any shard is remote, no copy is made, because it would have to cross the network.
        """
        local = [shard for shard in shards if isinstance(shard, WeightsShard)]
        self._shards = local if len(local) == len(shards) else ()
        self._weights = None
        self._clock_us = 0

    def predict_sample(self, batch: Batch) -> FrozenPredictions | None:
        """Return the frozen model's predictions for a sample of a just-trained batch, or None."""
        if not self._shards or not batch.size:
            return None

        self._example_budget += self._share * batch.size
        self._row_budget += _ROWS_PER_FID * (self._fields * batch.size + _FIDS_PER_BATCH)
        if self._weights is None and not self._can_afford_weight_copy:
            return None

        self._clock_us = max(self._clock_us, int(batch.event_ts_us.max()))
        compared = None if self._weights is None else self._predict_at_target_age(batch)

        # Discard a copy that is too old or has used up its examples, and make a new one once the budgets allow it.
        is_old = self._clock_us >= self._frozen_us + _LATEST * self._delay_us
        if is_old or self._example_budget < 1:
            self._weights = None
        if self._weights is None and self._can_afford_weight_copy:
            self.freeze()
            self._row_budget = max(0.0, self._row_budget - self._rows_copied - _ROWS_PER_COPY)
        return compared

    @property
    def _can_afford_weight_copy(self) -> bool:
        """Whether enough examples have been trained on to justify the cost of another weight copy."""
        return (
            self._example_budget >= _LEAST_EXAMPLES
            and self._row_budget >= self._rows_copied + _ROWS_PER_COPY
        )

    def freeze(self) -> None:
        """Copy the current weights. If the model is too large to copy, disable the frozen model."""
        self._publish_layers()
        most_rows = _MOST_ROWS // max(1, len(self._shards))
        # A shard returns None if it has more rows than that.
        results = [shard.copy_weights(most_rows) for shard in self._shards]
        copies = [copy for copy in results if copy is not None]
        if not copies or len(copies) < len(results):
            self._shards = ()
            self._weights = None
            return

        if self._empty is None:
            self._empty = create_empty_tables(copies[0].spec)
        self._weights = FrozenWeights(copies, self._empty)
        self._rows_copied = sum(
            len(fids) for snapshot in copies for fids, _ in snapshot.tables.values()
        )
        specs = [copy.spec for copy in copies]
        if has_large_layers(specs):
            self._rows_copied += layer_bytes(specs) // _LAYER_BYTES_PER_ROW
        self._frozen_us = self._clock_us

    def predict(self, batch: Batch) -> F32:
        """Return the frozen model's predictions for a batch, float32[size]. Call freeze() first."""
        if self._weights is None:
            raise WorkerError("no weights are frozen; call freeze() first")
        lookups = self._lookups.build(batch)
        pulled = self._weights.pull({table: lookup.fids for table, lookup in lookups.items()})
        logits = self._model.forward(Inputs(batch, lookups, pulled.rows, pulled.dense))
        return Pipeline.from_model(self._model).loss.predictions(logits)

    def _predict_at_target_age(self, batch: Batch) -> FrozenPredictions | None:
        """Predict with the frozen weights on examples that are 1 to 1.5 times `frozen_s` newer than them."""
        age_us = batch.event_ts_us - self._frozen_us
        in_age_range = np.flatnonzero(
            (age_us >= self._delay_us) & (age_us < _LATEST * self._delay_us)
        )
        rows: I64 = in_age_range[: int(self._example_budget)]
        if not len(rows):
            return None
        self._example_budget -= len(rows)
        return FrozenPredictions(rows, self.predict(select_rows(batch, rows)))
