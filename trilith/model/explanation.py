"""Explain a prediction as per-feature contributions that add up to its logit.

The contributions are Shapley values (Shapley 1953; Lundberg & Lee 2017). Features are added one at a time,
each is credited with the change in the logit, and the result is averaged over random orders. Every order is
also used in reverse (Mitchell et al. 2022), so two interacting features share their effect evenly. This is
exact for logistic regression and factorization machines, and an estimate for deep models. The contributions
always sum exactly.

An absent categorical feature is a row of zeros, and an absent number is treated as missing (Numeric.neutral_input).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import FidColumn, Inputs, Lookup
from trilith.model.errors import ModelError
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, F64, Bool
    from trilith.model.features import FeatureLayout

_ORDERS = 64
# The limit on IDs per forward pass. Larger examples use fewer orders and smaller passes.
_MOST_OCCURRENCES = 1 << 20
# The limit on IDs over all forward orders, about one second of work. An example that exceeds it with a single
# order is rejected.
_MOST_TOTAL_IDS = 1 << 23
# Orders are batched up to this many IDs, because the Python overhead of each pass blocks other requests.
_IDS_AT_ONCE = 1 << 14


@dataclass(frozen=True, slots=True)
class Contribution:
    """One feature's contribution to the logit, split into its main effect and its interactions."""

    feature: str
    alone: float
    together: float

    @property
    def total(self) -> float:
        return self.alone + self.together


@dataclass(frozen=True, slots=True)
class Explanation:
    """A logit decomposed into a baseline plus per-feature contributions, up to float64 rounding.

    baseline: The logit with all features absent. contributions: One per feature, in feature order.
    """

    logit: float
    baseline: float
    contributions: tuple[Contribution, ...]


def explain(
    model: ForwardModel,
    inputs: Inputs,
    layout: FeatureLayout,
    unknown_inputs: F32,
    *,
    orders: int = _ORDERS,
    seed: int = 0,
) -> Explanation:
    """Explain the logit of one example. `inputs` holds a batch of size 1 and is not modified.

    unknown_inputs: float32[dense_width], the dense inputs if all numeric values are missing.
    orders: The number of random feature orders, each also used in reverse. Very large examples use fewer.
    The result is deterministic for a given seed. Raises ModelError if the example has too many IDs.
    """
    masked = _MaskedPredictor(model, inputs, layout, unknown_inputs)
    n = len(masked.names)
    # One order takes n + 1 predictions, from no feature to all of them.
    ids_per_order = (n + 1) * masked.occurrences
    affordable_orders = _MOST_TOTAL_IDS // ids_per_order
    if affordable_orders == 0:
        raise ModelError(
            f"cannot explain an example with {masked.occurrences:,} IDs: with {n} features, the limit "
            f"is {_MOST_TOTAL_IDS // (n + 1):,}; send shorter lists"
        )

    none_and_all = np.stack([np.zeros(n, np.bool_), np.ones(n, np.bool_)])
    baseline, logit = masked.logits(none_and_all).tolist()
    alone = masked.logits(np.eye(n, dtype=np.bool_)) - baseline

    rng = np.random.default_rng(seed)
    total = np.zeros(n)
    orders = min(orders, affordable_orders, max(1, _MOST_OCCURRENCES // max(1, n * n)))
    # places[order, feature] is the step at which the feature is added.
    places = np.stack([rng.permutation(n) for _ in range(orders)])
    reversed_places = n - 1 - places
    places = np.concatenate([places, reversed_places])

    orders_at_once = max(1, _IDS_AT_ONCE // ids_per_order)
    for begin in range(0, len(places), orders_at_once):
        chunk = places[begin : begin + orders_at_once]
        # mask[order, k, feature] says whether the feature is present after k steps, and moves[order, k] is the change
        # of the logit in step k. Each feature is credited with the move of its own step.
        mask = chunk[:, None, :] < np.arange(n + 1)[None, :, None]
        moves = np.diff(masked.logits(mask.reshape(-1, n)).reshape(-1, n + 1))
        total += np.take_along_axis(moves, chunk, axis=1).sum(axis=0)
    total /= 2 * orders

    return Explanation(
        logit=logit,
        baseline=baseline,
        contributions=tuple(
            Contribution(name, float(by_itself), float(whole - by_itself))
            for name, by_itself, whole in zip(masked.names, alone, total, strict=True)
        ),
    )


class ForwardModel(Protocol):
    """The forward pass of a single-label model."""

    def forward(self, inputs: Inputs) -> F32:
        """Return the logits, float32[size]."""
        ...


class _MaskedPredictor:
    """Computes one example's logit with some features masked out.

    occurrences: The example's number of IDs, at least 1.
    names: The features in the order of a mask's columns, with the ID features before the numeric ones.
    """

    def __init__(
        self, model: ForwardModel, inputs: Inputs, layout: FeatureLayout, unknown_inputs: F32
    ) -> None:
        self._model = model
        self._inputs = inputs
        self._fields = layout.fields
        self._unknown_inputs = unknown_inputs
        self.occurrences = max(1, sum(len(column.fids) for column in inputs.batch.columns.values()))
        self.names: Sequence[str] = (*(field.name for field in layout.fields), *layout.dense_slices)
        self._dense_widths = [span.stop - span.start for span in layout.dense_slices.values()]
        # Append a row of zeros to every table, for masked IDs.
        self._rows = {
            table: np.concatenate([rows, np.zeros((1, rows.shape[1]), np.float32)])
            for table, rows in inputs.rows.items()
        }

    def logits(self, is_present: Bool) -> F64:
        """Return the logits (float64[k]) for k masks of present features (bool[k, features])."""
        step = max(1, _MOST_OCCURRENCES // self.occurrences)
        parts = [
            self._forward(is_present[at : at + step]) for at in range(0, len(is_present), step)
        ]
        return np.concatenate(parts).astype(np.float64)

    def _forward(self, is_present: Bool) -> F32:
        """Return the logits of a batch that has one copy of the example for each mask."""
        size = len(is_present)
        batch = select_rows(self._inputs.batch, np.zeros(size, np.int64))
        # A numeric feature may have several dense inputs, so its mask is repeated for each.
        is_known = np.repeat(is_present[:, len(self._fields) :], self._dense_widths, axis=1)
        columns = {
            field.name: _mask_ids(
                self._inputs.batch.columns[field.name], field.slot, is_present[:, number]
            )
            for number, field in enumerate(self._fields)
        }
        dense = np.where(is_known, batch.dense, self._unknown_inputs)
        batch = replace(batch, columns=columns, dense=dense)

        lookups = {}
        for table, lookup in self._inputs.lookups.items():
            inverse = dict(lookup.inverse)
            # __init__ appended the row of zeros after the rows of the lookup.
            zero_row = len(lookup.fids)
            for number, field in enumerate(self._fields):
                if field.table == table:
                    field_rows = lookup.inverse[field.name]
                    places = np.where(is_present[:, number, None], field_rows[None, :], zero_row)
                    inverse[field.name] = places.reshape(-1)
            lookups[table] = Lookup(lookup.fids, lookup.counts, inverse)

        logits = self._model.forward(Inputs(batch, lookups, self._rows, self._inputs.dense))
        return logits.copy()


def _mask_ids(column: FidColumn, slot: int, is_present: Bool) -> FidColumn:
    """Repeat one example's IDs once per entry of `is_present` (bool[k]), as unknown IDs for the False entries."""
    unknown = np.uint64(slot << IDENTITY_BITS | IDENTITY_MASK)
    fids = np.where(is_present[:, None], column.fids[None, :], unknown).reshape(-1)
    return replace(column.repeat(len(is_present)), fids=fids)
