"""The model as it was a while of event time ago, which predicts a sample of what the live one learns.

The weights are copied out of the shards, wait until they are old enough, predict for a while, and make room
for the next copy. What that takes is bounded by what is learned meanwhile, in examples and rows, not in
seconds: the same job compares the same examples each time. Nothing here changes a shard.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.errors import WorkerError
from trilith.model.assemble import select
from trilith.model.batch import Inputs
from trilith.model.lookup import LookupBuilder
from trilith.model.loss import loss_of
from trilith.ps.handle import WeightsShard
from trilith.ps.weights import FrozenWeights, empty_tables

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model
    from trilith.ps.handle import ShardHandle
    from trilith.ps.table import Table

# A copy that could predict fewer would not be worth its making.
_LEAST_EXAMPLES = 64
# A copy predicts while it is this much older than it has to be.
_LATEST = 1.5
# Copying a row costs about 0.15 us, and learning a fid, with all that is read for it, 1 us or more; a batch
# costs as much as so many fids besides, and a copy as so many rows.
_ROWS_PER_FID = 0.1
_FIDS_PER_BATCH = 150
_ROWS_PER_COPY = 2_000
# Others wait while a shard is copied: beyond this, too long, and it would take too much memory.
_MOST_ROWS = 2_000_000


class Compared(NamedTuple):
    """Rows of a batch, int64[n], and what the frozen model predicts for them, float32[n]."""

    rows: I64
    probabilities: F32


class FrozenModel:
    """One thread's own; it follows the stream of one worker."""

    def __init__(
        self, frozen_s: float, model: Model, layout: FeatureLayout, share: float = 0.02
    ) -> None:
        """model: this object's own. share: of the examples learned, how many it predicts once more; that costs a
        good third of learning them.
        """
        self._share = share
        self._delay_us = round(frozen_s * 1e6)
        self._model = model
        self._lookups = LookupBuilder(layout.tables)
        self._fields = len(layout.fields)
        self._shards: Sequence[WeightsShard] = ()
        self._empty: Mapping[str, Table] | None = None
        self._weights: FrozenWeights | None = None
        # Event time of the copy, and the largest so far.
        self._frozen_us = self._clock_us = 0
        # What may be spent: examples to predict, rows to copy.
        self._examples = self._rows = 0.0
        self._rows_copied = 0

    def begin(self, shards: Sequence[ShardHandle]) -> None:
        """Follow these shards from where they stand now, which may be earlier than before.

        Shards of another process are left alone: a copy would have to cross the network.
        """
        here = [shard for shard in shards if isinstance(shard, WeightsShard)]
        self._shards = here if len(here) == len(shards) else ()
        self._weights = None
        self._clock_us = 0

    def ask(self, batch: Batch) -> Compared | None:
        """What the model of a while ago predicts of some of a batch that was just learned; None: nothing."""
        if not self._shards or not batch.size:
            return None
        self._examples += self._share * batch.size
        self._rows += _ROWS_PER_FID * (self._fields * batch.size + _FIDS_PER_BATCH)
        if self._weights is None and not self._is_paid:
            return None
        self._clock_us = max(self._clock_us, int(batch.event_ts_us.max()))
        compared = None if self._weights is None else self._predict_ripe(batch)
        is_old = self._clock_us >= self._frozen_us + _LATEST * self._delay_us
        if is_old or self._examples < 1:
            self._weights = None
        if self._weights is None and self._is_paid:
            self.freeze()
            self._rows = max(0.0, self._rows - self._rows_copied - _ROWS_PER_COPY)
        return compared

    @property
    def _is_paid(self) -> bool:
        """Whether enough was learned for a copy, and for it to predict something."""
        return (
            self._examples >= _LEAST_EXAMPLES and self._rows >= self._rows_copied + _ROWS_PER_COPY
        )

    def freeze(self) -> None:
        """Copy the weights as they are now; where there are too many, nothing is compared from now on."""
        most_rows = _MOST_ROWS // max(1, len(self._shards))
        found = [shard.weights(most_rows) for shard in self._shards]
        copies = [copy for copy in found if copy is not None]
        if not copies or len(copies) < len(found):
            self._shards, self._weights = (), None
            return
        if self._empty is None:
            self._empty = empty_tables(copies[0].spec)
        self._weights = FrozenWeights(copies, self._empty)
        self._rows_copied = sum(len(fids) for one in copies for fids, _ in one.tables.values())
        self._frozen_us = self._clock_us

    def predict(self, batch: Batch) -> F32:
        """What it predicts of a batch, float32[size]; to be called after freeze()."""
        if self._weights is None:
            raise WorkerError("no weights are frozen; call freeze() first")
        lookups = self._lookups.build(batch)
        pulled = self._weights.pull({table: lookup.fids for table, lookup in lookups.items()})
        logits = self._model.forward(Inputs(batch, lookups, pulled.rows, pulled.dense))
        return loss_of(self._model).predictions(logits)

    def _predict_ripe(self, batch: Batch) -> Compared | None:
        """Predict the examples for which the copy is neither too young nor too old, if it may."""
        age_us = batch.event_ts_us - self._frozen_us
        ripe = np.flatnonzero((age_us >= self._delay_us) & (age_us < _LATEST * self._delay_us))
        rows: I64 = ripe[: int(self._examples)]
        if not len(rows):
            return None
        self._examples -= len(rows)
        return Compared(rows, self.predict(select(batch, rows)))
