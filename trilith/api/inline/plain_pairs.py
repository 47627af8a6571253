"""Pair counts and stacking in the fast path for single records, as kernel calls with prepared arguments.

*Pair counts* are label counts for single features and pairs of features, with one table row per *key*. *Stacking* is
a regression on these counts, which adds a correction to the logit of the *core*, the main model.

For each record, the caller runs fill_pair_counts(), and then apply_correction() to predict. To train, it
runs select_admitted_keys() and train_one(). It calls flush() at the end. The kernels are bound to fixed arrays once, and
each record overwrites these arrays.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from trilith.base.jit.direct import compiled_for
from trilith.model.batch import Inputs
from trilith.model.features.kernels.pair_counts import read_and_count, write_pair_keys
from trilith.model.labeling.outliers import extremes_variable_name
from trilith.model.stages.stacking import STACKING
from trilith.ps.kernels.pull import pull
from trilith.ps.optimizers.kernels.stacking import add_terms_holding_gil
from trilith.ps.optimizers.stacking import examples_until_update, pack_examples
from trilith.ps.state.kernels.label_counts import add_counts
from trilith.ps.table.arrays import scratch
from trilith.ps.table.table import NO_KINDS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, U64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureSpec
    from trilith.model.loss import NumericLoss
    from trilith.model.pipeline import Pipeline
    from trilith.ps.optimizers.links import Link
    from trilith.ps.shard.example_push import ShardSteps
    from trilith.ps.shard.shard import Shard
    from trilith.worker.learning.id_rules import IdRules


class PlainPairs:
    """Corrects and counts the record that the caller writes to `fids` and `numbers`, until `steps` finishes.

    Values are read and written through memoryviews (`.data`), which are several times faster to index than arrays.

    fids: uint64[fields], the record's feature IDs.
    numbers: float32[1, dense_width], the record's plain numbers. The inputs from pair counts follow them, from column
        `features.pair_counts.first` on, and this class writes those.
    """

    _link: Link = "logit"

    def __init__(
        self,
        features: FeatureSpec,
        id_rules: IdRules,
        shard: Shard,
        steps: ShardSteps,
        fids: U64,
        numbers: F32,
    ) -> None:
        counts = features.pair_counts
        assert counts is not None  # noqa: S101  # the caller checks it
        self._steps = steps
        table = shard.table(counts.table).rows
        self._table = table
        self._fids = fids.data
        self._numbers = numbers

        pair_inputs = counts.dense_input_slice(numbers)[0]
        self._pair_inputs = pair_inputs.data
        # read_and_count() fills in only the inputs that are NaN, so each record resets them to this.
        self._unread = np.full_like(pair_inputs, math.nan).data

        # write_pair_keys() hashes the IDs in `codes`, and the numbers, into one key per counted feature or pair.
        # `_id_fields` pairs the index of each ID in `codes` with its index in `fids`.
        self._id_fields = [*enumerate(map(features.layout.field_names.index, counts.key_rules.ids))]
        codes, key_arguments = counts.key_arguments(numbers)
        self._codes = codes[0].data
        # The kernel's last argument is its output, with one row of keys per example.
        keys = key_arguments[-1][0]
        # A key's row holds its number of examples, their total weight, and their positive weight.
        rows = np.ones((len(keys), counts.width), np.float32)
        row_of_key = np.arange(len(keys))[None]

        # The amounts that an example adds to each key's row. A negative adds nothing to the last column.
        negative, positive = np.ones((2, *rows.shape), np.float32)
        negative[:, -1] = 0
        self._negative = negative.ravel()
        self._positive = positive.ravel()
        self._keys = keys

        # A key is not counted while one of its IDs waits for admission. `_is_owner[key, field]` marks its IDs.
        self._admitted_mask = None
        if id_rules.filtered_slots:
            self._admitted_mask = partial(id_rules.admitted_mask, fids, shard.pull)
        field_names = features.layout.field_names
        self._is_owner = np.array(
            [[name in owners for name in field_names] for owners in counts.key_owners]
        )
        self._is_counted: Bool | None = None

        # These calls compute the keys, read their rows, and write the pair counts into `numbers`.
        buffers = [array.copy() for array in scratch()]
        self._buffers = buffers
        slate_offsets = np.arange(2)  # one slate with one example
        no_amounts = rows[:0]  # without amounts, read_and_count() only reads
        self._reads = [
            _bind_kernel(write_pair_keys, *key_arguments),
            _bind_kernel(
                pull,
                table.reading,
                table.layout,
                table.policies,
                keys,
                rows.ravel(),
                NO_KINDS,
                *buffers,
            ),
            _bind_kernel(
                read_and_count,
                row_of_key,
                slate_offsets,
                no_amounts,
                rows,
                rows,  # would receive the amounts
                numbers,
                counts.first,
                counts.prior,
            ),
        ]

        # This call adds the stacked regression's correction to `_logit`.
        self._columns = np.arange(numbers.shape[1])
        self._logit = np.zeros(1, np.float32)
        self._float32: Any = self._logit.data
        weights = steps.dense_weights(STACKING)
        self._add_correction = _bind_kernel(
            add_terms_holding_gil, numbers, self._columns, weights, self._logit
        )

        # This call adds an example's amounts to the table. `varying` only gives the types of its other arguments.
        fixed = table.arrays, table.layout, table.policies
        varying = table.epoch, keys, self._positive, 0, table.removed, *buffers
        add = compiled_for(add_counts, (*fixed, *varying))
        self._add_counts = partial(add, *fixed)
        # The latest event time that was counted, and the time that the table's clock was last set to.
        self._event_ts_us = -math.inf
        self._now_s = 0

        # The regression changes only every few hundred examples, so they are sent to it together. Each entry has
        # an example's numbers as bytes, its core logit and its label. NumericPairs keeps packed examples here instead.
        self._pending: list[Any] = []

        # Callers often predict a record and then train on it, so its results are cached. `_filled_record` has the
        # bytes of the IDs and plain numbers whose counts are in `numbers`. `_prediction` is the core's prediction from
        # which `_core_logit` and `_corrected` were computed, or None if they are outdated.
        self._plain_numbers = numbers[0, : counts.first].data
        self._filled_record = b""
        self._prediction: float | None = None
        self._core_logit = self._corrected = 0.0

        self.flush()  # sets `_examples_per_flush`

    def fill_pair_counts(self) -> None:
        """Write the record's pair counts to its numbers, unless they are there from its prediction."""
        record = self._fids.tobytes() + self._plain_numbers.tobytes()
        if record != self._filled_record:
            self._filled_record = record
            self._prediction = None
            for code, field in self._id_fields:
                self._codes[code] = self._fids[field]
            self._pair_inputs[:] = self._unread
            for call in self._reads:
                call()

    def select_admitted_keys(self) -> None:
        """Choose the keys that train_one() counts. Call this before the core trains, as a batch does."""
        if self._admitted_mask is not None:
            waiting_owners = self._is_owner[:, ~self._admitted_mask()]
            self._is_counted = waiting_owners.sum(axis=1) == 0

    def apply_correction(self, prediction: float) -> float:
        """Return the core's prediction with the regression's correction."""
        if prediction != self._prediction:
            bounded = prediction
            float32 = self._float32
            if not 1e-12 < bounded < 1 - 1e-9:  # as in model.stages.platt.log_odds()
                bounded = min(max(bounded, 1e-12), 1 - 1e-9)
            float32[0] = self._core_logit = math.log(bounded / (1 - bounded))
            self._add_correction()

            # Round each step to float32, to get exactly the result of model.loss.sigmoid().
            # With decay = exp(-|logit|), the sigmoid is 1 / (1 + decay), or decay / (1 + decay) for a negative logit.
            # `float32` is a view of `_logit`.
            logit = float32[0]
            float32[0] = -abs(logit)
            np.exp(self._logit, self._logit)
            decay = float32[0]
            float32[0] = 1 + decay
            float32[0] = (1 if logit >= 0 else decay) / float32[0]

            self._prediction = prediction
            self._corrected = float32[0]
        return self._corrected

    def train_one(self, prediction: float, label: float, event_ts_us: int) -> float:
        """Train on the record after the core has, and return the corrected prediction from before that."""
        corrected = self.apply_correction(prediction)
        self._pending.append((self._numbers.tobytes(), self._core_logit, label))
        self._count_record(self._positive if label else self._negative, event_ts_us)
        return corrected

    def _count_record(self, amounts: F32, event_ts_us: int) -> None:
        """Add `amounts` to the rows of the record's keys, and flush if that is due. The record is already pending."""
        # The counts change, so even an equal record must read them again.
        self._filled_record = b""
        if event_ts_us > self._event_ts_us:
            self._event_ts_us = event_ts_us
            now_s = self._steps.now_s
            if now_s != self._now_s:
                self._table.advance_clock(now_s)
                self._now_s = now_s

        table = self._table
        # All keys get the same amounts, so `amounts` needs no filtering.
        keys = self._keys if self._is_counted is None else self._keys[self._is_counted]
        if table.is_closed:
            keys = keys[table.filter_writable(keys)]
        removed = table.reserve_removals(len(keys)) if table.policies.expires else table.removed
        self._add_counts(table.epoch, keys, amounts, self._now_s, removed, *self._buffers)
        if len(self._pending) == self._examples_per_flush:
            self.flush()

    def flush(self) -> None:
        """Send the pending examples to the regression, and prepare for the next ones."""
        pending = self._pending
        self._pending = []
        if pending:
            self._steps.apply({STACKING: self._pending_samples(pending)})
        self._examples_per_flush = examples_until_update(
            self._steps.dense_state(STACKING), self._link
        )

    def _pending_samples(self, pending: list[Any]) -> F32:
        """Pack the entries of `_pending` into one update of the regression."""
        numbers, *logits_and_labels = zip(*pending, strict=True)
        values = np.frombuffer(bytearray().join(numbers), np.float32).reshape(len(pending), -1)
        logits, labels = np.array(logits_and_labels, np.float32)
        return pack_examples(values, self._columns, logits, labels, None)


class NumericPairs(PlainPairs):
    """PlainPairs for a numeric label, which runs the model's own stacking stage on `batch`.

    batch: The one example that each record overwrites.
    dense: Views of the shard's dense variables.
    arguments: The arguments of PlainPairs.
    """

    def __init__(
        self, model: Pipeline, batch: Batch, dense: Mapping[str, F32], *arguments: Any
    ) -> None:
        self._link = model.loss.link
        super().__init__(*arguments)
        self._loss = cast("NumericLoss", model.loss)
        [self._stage] = model.corrections
        # The stage needs the label statistics from before the core trains on the record.
        self._current = {
            name: dense[name] for name in (self._loss.variable, extremes_variable_name())
        }
        self._before = {name: values.copy() for name, values in self._current.items()}
        self._stage_inputs = Inputs(batch, {}, {}, {**dense, **self._before})

    def fill_pair_counts(self) -> None:
        for name, values in self._current.items():
            self._before[name][:] = values
        super().fill_pair_counts()

    def apply_correction(self, prediction: float) -> float:
        self._logit[:] = self._loss.to_logits(np.array([prediction], np.float32))
        return self._loss.predictions(self._stage.apply(self._logit, self._stage_inputs)).item()

    def train_one(self, prediction: float, label: float, event_ts_us: int) -> float:
        corrected = self.apply_correction(prediction)
        inputs = self._stage_inputs
        self._pending.append(self._stage.update(self._logit, inputs.batch, inputs.dense)[STACKING])

        labels = np.array([label], np.float32)
        label_stats = self._before[self._loss.variable]
        if not label_stats[0] >= 1:  # no label has been counted yet
            label_stats = self._loss.updated_stats(labels, label_stats)
        # The last of each key's three amounts is the label.
        self._positive[2::3] = self._loss.to_unit_interval(labels, label_stats)
        self._count_record(self._positive, event_ts_us)
        return corrected

    def _pending_samples(self, pending: list[Any]) -> F32:
        return np.concatenate(pending, axis=1)


def _bind_kernel(kernel: Any, *arguments: object) -> Callable[[], object]:
    return partial(compiled_for(kernel, arguments), *arguments)
